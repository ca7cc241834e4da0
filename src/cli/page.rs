//! The argument of `walpost docs`, also as a link names it: `incidents.md`, `recovery#anchor`, `examples/payments.go`.

use std::ffi::OsStr;

use clap::{
    Arg, Command,
    builder::{EnumValueParser, PossibleValue, TypedValueParser},
};

use crate::cli::docs::{Document, LinkedFile, Page};

/// Wraps clap's parser, so that help, completion and errors still list the pages.
#[derive(Clone)]
pub struct PageParser;

impl TypedValueParser for PageParser {
    type Value = Document;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
    ) -> Result<Document, clap::Error> {
        let link = value.to_string_lossy().to_lowercase();
        let (path, anchor) = link.split_once('#').unwrap_or((&link, ""));
        let path = path.trim();
        if let Some(file) = LinkedFile::find(path) {
            return Ok(Document::File(file));
        }
        // The names are unique, so the folder is ignored. It differs between the links to one page.
        let file = path.rsplit('/').next().unwrap_or(path);
        let name = file.trim_end_matches(".md").replace(['_', ' '], "-");
        let page = EnumValueParser::<Page>::new().parse_ref(command, arg, OsStr::new(&name))?;
        if anchor.is_empty() {
            return Ok(Document::Page(page));
        }
        let anchor = anchor.to_owned();
        Ok(Document::Section { page, anchor })
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        let pages = <Page as clap::ValueEnum>::value_variants().iter();
        Some(Box::new(
            pages.filter_map(clap::ValueEnum::to_possible_value),
        ))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::{self, Cli};

    #[test]
    fn a_page_can_be_named_as_in_a_link() {
        let parse = |name| Cli::try_parse_from(["walpost", "docs", name]).map(|cli| cli.command);
        for name in [
            "Any-Table",
            "ANY_TABLE.MD",
            " any table ",
            "any-table#a",
            "./docs/any-table.md#a.md",
            "docs/how-to/any-table.md",
            "../how-to/any-table.md#a",
            "how-to/any-table",
        ] {
            let is_found = matches!(
                parse(name),
                Ok(cli::Command::Docs {
                    page: Some(
                        Document::Page(Page::AnyTable)
                            | Document::Section {
                                page: Page::AnyTable,
                                ..
                            }
                    )
                })
            );
            assert!(is_found, "{name}");
        }
        let error = parse("recover.md").expect_err("an error").to_string();
        assert!(error.contains("recovery"), "{error}");
    }
}
