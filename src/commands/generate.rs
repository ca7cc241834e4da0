//! `walpost completions` and `walpost man`: generated from the command line's definition, so never out of date.

use std::{
    fs,
    io::{self, Write as _},
    path::Path,
};

use anyhow::Context as _;
use clap::{Command, CommandFactory as _};
use clap_complete::Shell;
use clap_mangen::{
    Man,
    roff::{Roff, bold, roman},
};

use super::output::TO_STDOUT;
use crate::cli::{Cli, EXIT_CODES, docs::Page};

pub fn completions(shell: Shell) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "walpost", &mut script);
    io::stdout().write_all(&script).context(TO_STDOUT)
}

/// One page for each command into the folder, or that of `walpost` to stdout.
pub fn man(folder: Option<&Path>) -> anyhow::Result<()> {
    let mut command = Cli::command().disable_help_subcommand(true);
    command.build();
    match folder {
        None => io::stdout()
            .write_all(&main_page(command)?)
            .context(TO_STDOUT),
        Some(folder) => {
            fs::create_dir_all(folder).with_context(|| format!("create folder {folder:?}"))?;
            write(command, folder)
        }
    }
}

fn write(command: Command, folder: &Path) -> anyhow::Result<()> {
    for below in command.get_subcommands() {
        write(below.clone(), folder)?;
    }
    let is_main = command.get_name() == "walpost";
    let man = Man::new(command.clone());
    let file = folder.join(man.get_filename());
    let page = match is_main {
        true => main_page(command)?,
        false => page(&man)?,
    };
    fs::write(&file, page).with_context(|| format!("write {file:?}"))
}

fn page(man: &Man) -> anyhow::Result<Vec<u8>> {
    let mut page = Vec::new();
    man.render(&mut page)?;
    Ok(page)
}

/// With what the manual says of all commands.
fn main_page(command: Command) -> anyhow::Result<Vec<u8>> {
    let mut page = page(&Man::new(command))?;
    let mut more = Roff::new();
    let paragraphs = |more: &mut Roff, text: &str| {
        for paragraph in text.trim().split("\n\n") {
            more.control("PP", []);
            more.text([roman(plain(&paragraph.replace('\n', " ")))]);
        }
    };
    more.control("SH", ["ENVIRONMENT"]);
    paragraphs(&mut more, Page::Configuration.section("Environment"));
    more.control("SH", ["FILES"]);
    let text = Page::Configuration.text();
    paragraphs(&mut more, text.split("\n\n").nth(1).unwrap_or_default());
    more.control("SH", ["EXIT STATUS"]);
    for (exit, meaning, details) in EXIT_CODES {
        let text = format!("{meaning}. {}", plain(details));
        more.control("TP", []);
        more.text([bold((exit as u8).to_string())]);
        more.text([roman(text.trim_end_matches(['.', ' ']))]);
    }
    more.to_writer(&mut page)?;
    Ok(page)
}

/// Without Markdown's marks for code and links.
fn plain(text: &str) -> String {
    let mut plain = String::new();
    let mut rest = text;
    while let Some((before, link)) = rest.split_once("](") {
        plain += before;
        rest = link.split_once(')').map_or("", |(_, rest)| rest);
    }
    plain += rest;
    plain.replace(['`', '['], "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_of_all_commands_has_what_the_manual_says_of_them() {
        let page = String::from_utf8(main_page(Cli::command()).expect("a page")).expect("text");
        let (_, ours) = page.split_once(".SH ENVIRONMENT").expect("our sections");
        for part in ["WALPOST_CONFIG", ".SH FILES", "walpost.toml"] {
            assert!(ours.contains(part), "{part} is not in\n{ours}");
        }
        assert!(!ours.contains('`') && !ours.contains(".md)"), "{ours}");
        let (_, codes) = ours.split_once("EXIT STATUS").expect("the last section");
        assert_eq!(codes.matches(".TP").count(), 7, "{codes}");
    }
}
