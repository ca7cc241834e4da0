//! The files that pages link to. The binary contains them, so that an installed walpost needs no checkout.

/// An example program, the recipes for libraries, the alert rules, or the dashboard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkedFile {
    /// The file's path, relative to `docs/`.
    pub path: &'static str,
    pub text: &'static str,
}

macro_rules! linked {
    ($path:literal) => {
        LinkedFile {
            path: $path,
            text: include_str!(concat!("../../../docs/", $path)),
        }
    };
}

pub const LINKED_FILES: &[LinkedFile] = &[
    linked!("examples/Payments.java"),
    linked!("examples/payments.go"),
    linked!("examples/payments.ts"),
    linked!("examples/Receiver.java"),
    linked!("examples/receiver.go"),
    linked!("examples/libraries.toml"),
    linked!("../docker/prometheus/walpost.rules.yml"),
    linked!("../docker/grafana/walpost.json"),
];

impl LinkedFile {
    /// Finds a file by its name, whatever the case and the folder.
    pub fn find(path: &str) -> Option<LinkedFile> {
        let is_named = |file: &&LinkedFile| file.name().eq_ignore_ascii_case(file_name(path));
        LINKED_FILES.iter().find(is_named).copied()
    }

    pub fn name(self) -> &'static str {
        file_name(self.path)
    }
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}
