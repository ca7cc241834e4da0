//! `GET /` and `/page/NAME`: the page, whose files are compiled in. It gets all data from `/api`.

use std::sync::LazyLock;

use axum::{
    Router,
    extract::{Path, RawQuery},
    http::{HeaderName, StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};

macro_rules! files {
    ($($name:literal)*) => { &[$(($name, include_str!(concat!("../page/", $name)))),*] };
}

const INDEX: &str = include_str!("../page/index.html");

/// Name and text of each file below `/page`.
const FILES: &[(&str, &str)] = files!(
    "access.js" "actions.js" "api.js" "audit.js" "bulk.js" "charts.js" "detail.js" "dom.js"
    "figures.js" "filters.js" "find.js" "format.js" "icon.svg" "letters.js" "main.js" "page.css"
    "start.js" "state.js" "theme.js" "uplot.css" "uplot.js"
);

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'";

/// The query that names this build's files: `v=` and a hash of them all.
static VERSION: LazyLock<String> = LazyLock::new(|| {
    let mut hash = openssl::sha::Sha256::new();
    for (_, text) in FILES {
        hash.update(text.as_bytes());
    }
    let [a, b, c, d, e, f, g, h, ..] = hash.finish();
    format!("v={:016x}", u64::from_be_bytes([a, b, c, d, e, f, g, h]))
});

pub fn routes() -> Router {
    Router::new()
        .route("/", get(index))
        .route("/page/{name}", get(file))
}

async fn index() -> Response {
    respond("text/html; charset=utf-8", "no-store", versioned(INDEX))
}

async fn file(Path(name): Path<String>, RawQuery(query): RawQuery) -> Response {
    let Some((_, text)) = FILES.iter().find(|(known, _)| *known == name) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let media_type = match name.rsplit_once('.') {
        Some((_, "css")) => "text/css; charset=utf-8",
        Some((_, "svg")) => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    // During an upgrade a browser may ask for the files of another build, and must not keep these.
    let caching = if query.as_ref() == Some(&*VERSION) {
        "public, max-age=31536000, immutable"
    } else {
        "no-store"
    };
    respond(media_type, caching, versioned(text))
}

/// Adds the version to each reference to a file: `"page/NAME"` in HTML, `"./NAME"` in a module.
fn versioned(text: &str) -> String {
    FILES.iter().fold(text.to_owned(), |text, (name, _)| {
        text.replace(&format!("/{name}\""), &format!("/{name}?{}\"", *VERSION))
    })
}

fn respond(media_type: &'static str, caching: &'static str, body: String) -> Response {
    let named = HeaderName::from_static;
    let headers = [
        (header::CONTENT_TYPE, media_type),
        (header::CACHE_CONTROL, caching),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (named("cross-origin-opener-policy"), "same-origin"),
        (named("cross-origin-resource-policy"), "same-origin"),
    ];
    (headers, body).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_is_small() {
        let files = FILES.iter().map(|(_, text)| text.len());
        let bytes = INDEX.len() + files.sum::<usize>();
        assert!(bytes < 220_000, "{bytes}");
    }
}
