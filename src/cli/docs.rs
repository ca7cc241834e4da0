//! The manual: the pages of `docs/`, which `walpost docs` prints.

mod files;
#[cfg(test)]
pub(crate) mod generated;
mod sections;
mod wrap;

use std::fmt::Write as _;

use clap::ValueEnum;

use self::files::LINKED_FILES;
pub use self::files::LinkedFile;

macro_rules! pages {
    ($($group:literal { $($page:ident $folder:literal $name:literal,)* })*) => {
        /// The title and the pages of each group. The first group is part one, which the README lists.
        const GROUPS: &[(&str, &[Page])] = &[$(($group, &[$(Page::$page,)*]),)*];

        /// A page of the manual.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
        pub enum Page {
            $($(#[value(help = title(include_str!(concat!("../../docs/", $folder, $name, ".md"))))] $page,)*)*
        }

        impl Page {
            pub fn name(self) -> &'static str {
                match self { $($(Page::$page => $name,)*)* }
            }

            /// Returns the page's path in the repository.
            pub fn path(self) -> &'static str {
                match self { $($(Page::$page => concat!("docs/", $folder, $name, ".md"),)*)* }
            }

            pub fn text(self) -> &'static str {
                match self { $($(Page::$page => include_str!(concat!("../../docs/", $folder, $name, ".md")),)*)* }
            }
        }
    };
}

pages! {
    "Part one, in reading order" {
        Concepts "" "concepts",
        Tutorial "" "tutorial",
        Guide "" "guide",
        Produce "how-to/" "produce",
        AnyTable "how-to/" "any-table",
        Relay "how-to/" "relay",
        Guarantees "reference/" "guarantees",
        Operations "operate/" "operations",
        DeadLetters "operate/" "dead-letters",
        Recovery "operate/" "recovery",
        Incidents "operate/" "incidents",
    }
    "Part two: how-to" {
        Install "how-to/" "install",
        Platforms "how-to/" "platforms",
        Mapping "how-to/" "mapping",
        Libraries "how-to/" "libraries",
        Move "how-to/" "move",
        Testing "how-to/" "testing",
        Development "how-to/" "development",
        Requests "how-to/" "requests",
        Delayed "how-to/" "delayed",
        Schemas "how-to/" "schemas",
        ExactlyOnce "how-to/" "exactly-once",
        Rabbitmq "how-to/" "rabbitmq",
        Shards "how-to/" "shards",
        Kubernetes "how-to/" "kubernetes",
        PersonalData "how-to/" "personal-data",
    }
    "Part two: operate" {
        Administration "operate/" "administration",
        Failover "operate/" "failover",
        Backup "operate/" "backup",
        Cleanup "operate/" "cleanup",
        Find "operate/" "find",
        Page "operate/" "page",
        TableChanges "operate/" "table-changes",
        Repairs "operate/" "repairs",
        RareIncidents "operate/" "rare-incidents",
        OlderVersions "operate/" "older-versions",
    }
    "Part two: consume" {
        Consume "consume/" "consume",
        ConsumeFailures "consume/" "consume-failures",
        ConsumeSeveral "consume/" "consume-several",
        ConsumeRabbitmq "consume/" "consume-rabbitmq",
        Projections "consume/" "projections",
        Rebuild "consume/" "rebuild",
    }
    "Part two: reference" {
        Exceptions "reference/" "exceptions",
        Commands "reference/" "commands",
        Configuration "reference/" "configuration",
        Records "reference/" "records",
        SchemaTypes "reference/" "schema-types",
        Metrics "reference/" "metrics",
        Http "reference/" "http",
        Connections "reference/" "connections",
        Clients "reference/" "clients",
        Debezium "reference/" "debezium",
        Performance "reference/" "performance",
        Limits "reference/" "limits",
        Index "" "index",
    }
    "Part two: internals" {
        Architecture "internals/" "architecture",
        Benchmarks "internals/" "benchmarks",
        Librdkafka "internals/" "librdkafka",
        Releasing "internals/" "releasing",
    }
}

/// The width of a page that goes to a pipe, and the most that a wide terminal gets.
const WIDTH: u16 = 100;

/// What the argument of `walpost docs` names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Document {
    Page(Page),
    Section { page: Page, anchor: String },
    File(LinkedFile),
}

impl Document {
    /// Returns the text to print, without a final line break. A file is unchanged, so that it can be saved.
    pub fn render(&self) -> String {
        match self {
            Document::Page(page) => page.wrapped(),
            Document::Section { page, anchor } => {
                let section = sections::find(page.text(), &sections::to_anchor(anchor));
                // The link may come from the rules of another version.
                section.map_or_else(|| page.wrapped(), |section| page.wrap(section.trim_end()))
            }
            Document::File(file) => file.text.trim_end_matches('\n').to_owned(),
        }
    }
}

impl Page {
    /// The page, wrapped for standard output.
    pub fn wrapped(self) -> String {
        self.wrap(self.text())
    }

    /// Wraps a part of this page. The examples that it links to follow, because a terminal cannot open the links.
    fn wrap(self, part: &str) -> String {
        let size = console::Term::stdout().size_checked();
        let columns = size.map_or(WIDTH, |(_, columns)| columns.clamp(40, WIDTH));
        let mut wrapped = wrap::wrap(part, self.name(), columns);
        for LinkedFile { path, text } in LINKED_FILES {
            if path.starts_with("examples/") && part.contains(&format!("{path})")) {
                let _ = write!(wrapped, "\n\n## {path}\n\n```\n{text}```");
            }
        }
        wrapped
    }

    /// Returns the text below this heading, up to the next one.
    ///
    /// # Panics
    ///
    /// If the page has no such heading. The pages are compiled in, so the caller's tests find that.
    #[track_caller]
    pub fn section(self, heading: &str) -> &'static str {
        let split = self.text().split_once(&format!("# {heading}\n"));
        let (_, below) = split.expect("the page has this heading");
        below.split("\n#").next().unwrap_or_default()
    }
}

/// Its first line, which is a heading.
fn title(text: &'static str) -> &'static str {
    let line = text.lines().next().unwrap_or_default();
    line.trim_start_matches("# ")
}

/// Returns one line for each page, below the title of its group.
pub fn list() -> String {
    let mut list = String::new();
    for (group, pages) in GROUPS {
        let _ = writeln!(list, "{group}");
        for page in *pages {
            let title = title(page.text());
            let question = title.split_once(": ").map_or(title, |(_, rest)| rest);
            let _ = writeln!(list, "  {:17} {question}", page.name());
        }
        list.push('\n');
    }
    let files: Vec<_> = LINKED_FILES.iter().map(|file| file.name()).collect();
    let _ = write!(
        list,
        "walpost docs PAGE prints one, and PAGE#SECTION a part of it. walpost docs FILE prints one of these:\n{}",
        files.join(", ")
    );
    list
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::*;

    const README: &str = include_str!("../../README.md");

    /// Name and text of README and pages.
    fn files() -> impl Iterator<Item = (String, &'static str)> {
        let pages = Page::value_variants().iter();
        let pages = pages.map(|page| (page.path().to_owned(), page.text()));
        pages.chain([("README.md".to_owned(), README)])
    }

    #[test]
    fn links_lead_somewhere() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        for (name, text) in files() {
            let folder = root.join(&name);
            let folder = folder.parent().expect("a folder");
            for link in text.split("](").skip(1) {
                let link = link.split(')').next().expect("the link's end");
                if link.contains("://") {
                    continue;
                }
                let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
                let target = match file {
                    "" => text.to_owned(),
                    file => fs::read(folder.join(file))
                        .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
                        .unwrap_or_else(|error| panic!("{name}: {link}: {error}")),
                };
                assert!(
                    anchor.is_empty() || sections::find(&target, anchor).is_some(),
                    "{name}: {link} is no heading"
                );
            }
        }
    }

    #[test]
    fn the_readme_lists_part_one_and_the_index() {
        let (_, section) = README.split_once("## Documentation").expect("the section");
        let links = section.split("](").filter(|link| link.starts_with("docs/"));
        let linked = links.filter_map(|link| Some(link.split_once(')')?.0));
        let pages = GROUPS[0].1.iter().chain([&Page::Index]);
        let paths = pages.map(|page| page.path());
        assert_eq!(Vec::from_iter(linked), Vec::from_iter(paths));
    }

    #[test]
    fn part_one_has_at_most_12_000_words() {
        let texts = GROUPS[0].1.iter().map(|page| page.text());
        let words = texts.flat_map(str::split_whitespace).count();
        assert!(words <= 12_000, "{words} words");
    }

    #[test]
    fn the_manual_lists_every_page_in_its_index() {
        let mut text = String::new();
        for (group, pages) in GROUPS {
            let _ = writeln!(text, "\n## {group}\n");
            for page in pages.iter().filter(|page| **page != Page::Index) {
                let (name, question) = title(page.text()).split_once(": ").expect("a question");
                let path = page.path().trim_start_matches("docs/");
                let _ = writeln!(text, "- [{name}]({path}): {question}");
            }
        }
        generated::assert_current(Page::Index, "src/cli/docs.rs", &text);
    }

    #[test]
    fn a_page_prints_the_examples_that_it_links_to() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/examples");
        for page in Page::value_variants() {
            for link in page.text().split("](../examples/").skip(1) {
                let (name, _) = link.split_once(')').expect("the link's end");
                let code = fs::read_to_string(folder.join(name)).expect(name);
                assert!(page.wrapped().contains(&code), "{page:?}: {name}");
            }
        }
        assert!(!Page::Tutorial.wrapped().contains("## examples/"));
    }

    #[test]
    fn a_section_is_printed_alone_and_an_unknown_one_as_its_page() {
        let render = |page, anchor: &str| {
            let anchor = anchor.to_owned();
            Document::Section { page, anchor }.render()
        };
        let section = render(Page::Incidents, "The slot fills up");
        assert!(section.starts_with("## The slot fills up\n"), "{section}");
        assert!(section.contains("incidents#the-slot-is-lost"), "{section}");
        assert!(!section.contains("## The slot is lost"), "{section}");
        assert_eq!(render(Page::Incidents, "gone"), Page::Incidents.wrapped());
        assert!(!Page::Metrics.wrapped().contains("- alert: "));
    }

    #[test]
    #[should_panic(expected = "the page has this heading")]
    fn a_missing_heading_fails() {
        Page::Incidents.section("no such heading");
    }

    #[test]
    fn each_file_has_a_link_and_can_be_printed_alone() {
        for file in LINKED_FILES {
            let mut pages = Page::value_variants().iter();
            let link = format!("{})", file.path);
            assert!(pages.any(|page| page.text().contains(&link)), "{link}");
            assert_eq!(LinkedFile::find(file.name()), Some(*file));
            assert_eq!(Document::File(*file).render() + "\n", file.text);
        }
    }

    #[test]
    fn each_page_is_printed() {
        fn count_pages(path: &Path) -> usize {
            let Ok(entries) = fs::read_dir(path) else {
                return usize::from(path.extension().is_some_and(|kind| kind == "md"));
            };
            let paths = entries.map(|entry| entry.expect("an entry").path());
            paths.map(|path| count_pages(&path)).sum()
        }
        let count = count_pages(&Path::new(env!("CARGO_MANIFEST_DIR")).join("docs"));
        assert_eq!(count, Page::value_variants().len(), "a page isn't printed");
    }
}
