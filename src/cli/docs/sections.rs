//! Finds the section of a page that a link's anchor names.

struct Heading {
    /// In bytes from the start of the page.
    offset: usize,
    level: usize,
    anchor: String,
}

/// Returns the section with its heading and its subsections.
pub fn find<'a>(page: &'a str, anchor: &str) -> Option<&'a str> {
    let mut headings = headings(page);
    let first = headings.find(|heading| heading.anchor == anchor)?;
    let next = headings.find(|heading| heading.level <= first.level);
    Some(&page[first.offset..next.map_or(page.len(), |next| next.offset)])
}

fn headings(page: &str) -> impl Iterator<Item = Heading> {
    let mut end = 0;
    let mut is_code = false;
    page.split_inclusive('\n').filter_map(move |line| {
        let offset = end;
        end += line.len();
        is_code ^= line.trim_start().starts_with("```");
        let title = line.trim_start_matches('#');
        let level = line.len() - title.len();
        (level > 0 && !is_code).then(|| Heading {
            offset,
            level,
            anchor: to_anchor(title),
        })
    })
}

/// Follows GitHub: lower case, hyphens for blanks, and no other punctuation.
pub fn to_anchor(title: &str) -> String {
    let title = title.trim().to_lowercase();
    let kept = title.chars().filter_map(|c| match c {
        ' ' => Some('-'),
        c => (c.is_alphanumeric() || matches!(c, '-' | '_')).then_some(c),
    });
    kept.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_section_has_its_subsections_and_ignores_comments_in_code() {
        let section = "## `init` doesn't end\n\n```sh\n# next\n```\n\n### Below\n\ntext\n\n";
        let page = format!("# Title\n\n{section}## Next\n\nend\n");
        assert_eq!(find(&page, "init-doesnt-end"), Some(section));
        assert_eq!(find(&page, "below"), Some("### Below\n\ntext\n\n"));
        assert_eq!(find(&page, "next"), Some("## Next\n\nend\n"));
        assert_eq!(find(&page, "other"), None);
    }
}
