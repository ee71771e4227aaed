//! The test that writes docs/reference/PROGRAM.md from the definitions of the commands.

use std::path::Path;

use clap::{Arg, Command, CommandFactory};

use super::Cli;

const INTRODUCTION: &str = "# The program pgraft

This page lists all commands of the program `pgraft`, with their arguments and flags.
`pgraft COMMAND --help` prints the same. The exit code is 0 for success, 1 for a failure, 2 for
invalid arguments, and 3 for a node that was removed from its cluster. The commands for projects,
such as `pgraft machine test`, have [their own list of flags](../MACHINES.md#commands-for-projects).

A test writes this page. To change it, change the source code, and run
`UPDATE_GOLDENFILES=1 cargo test -p pgraft-node --bin pgraft reference`.
";

fn page() -> String {
    let mut program = Cli::command();
    program.build();
    let mut page = INTRODUCTION.to_owned();
    page += "\n| command | purpose |\n| --- | --- |\n";
    for command in subcommands(&program) {
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        let name = command.get_name();
        page += &format!("| [`{name}`](#pgraft-{name}) | {} |\n", cell(&sentence(&about)));
    }
    page += "\nEvery command accepts these flags:\n";
    page += &table(program.get_arguments().filter(|argument| argument.is_global_set()));
    page.extend(subcommands(&program).map(|command| section(command, "##")));
    page
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|it| it.get_name() != "help" && !it.is_hide_set())
}

fn section(command: &Command, level: &str) -> String {
    let name = command.get_bin_name().expect("the command is built");
    let about = command.get_long_about().or(command.get_about());
    let about = about.unwrap_or_else(|| panic!("`{name}` has no description"));
    let mut text = format!("\n{level} {name}\n\n{}\n", escaped(&sentence(&about.to_string())));
    if !command.has_subcommands() {
        let usage = command.clone().render_usage().to_string();
        text += &format!("\n```text\n{}\n```\n", usage.trim_start_matches("Usage: "));
    }
    let is_own = |argument: &&Arg| !argument.is_global_set() && argument.get_id() != "help";
    text += &table(command.get_arguments().filter(is_own));
    if let Some(more) = command.get_after_long_help().or(command.get_after_help()) {
        text += &format!("\n```text\n{}\n```\n", more.to_string().trim_end());
    }
    text.extend(subcommands(command).map(|command| section(command, "###")));
    text
}

fn table<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let rows: String = arguments.filter(|argument| !argument.is_hide_set()).map(row).collect();
    if rows.is_empty() { rows } else { format!("\n| argument | meaning |\n| --- | --- |\n{rows}") }
}

fn row(argument: &Arg) -> String {
    let help = argument.get_long_help().or(argument.get_help());
    let help = help.unwrap_or_else(|| panic!("`{argument}` has no description"));
    let mut meaning = sentence(&help.to_string());
    let mut add = |label: &str, values: Vec<String>| {
        if values.iter().any(|value| !value.is_empty()) {
            meaning += &format!(" {label}: `{}`.", values.join("`, `"));
        }
    };
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values();
        add("Values", values.iter().map(|value| value.get_name().to_owned()).collect());
        let defaults = argument.get_default_values().iter();
        add("Default", defaults.map(|value| value.display().to_string()).collect());
    }
    add("Variable", argument.get_env().iter().map(|name| name.display().to_string()).collect());
    let short = argument.get_short().map(|letter| format!("-{letter}, ")).unwrap_or_default();
    format!("| {} | {} |\n", cell(&format!("`{short}{argument}`")), cell(&meaning))
}

/// clap removes the full stop at the end of a description.
fn sentence(text: &str) -> String {
    let text = text.trim_end();
    format!("{text}{}", if text.ends_with('.') { "" } else { "." })
}

/// Outside of code, Markdown takes `<` for the beginning of HTML.
fn escaped(text: &str) -> String {
    let parts = text.split('`').enumerate();
    let parts = parts.map(|(at, part)| match at % 2 {
        0 => part.replace('<', "&lt;"),
        _ => part.to_owned(),
    });
    parts.collect::<Vec<_>>().join("`")
}

fn cell(text: &str) -> String {
    escaped(text).replace('|', "\\|").split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn the_page_describes_the_present_commands() {
    assert_stored("PROGRAM.md", &page());
}

/// Compares a generated page with the one in the manual.
pub(crate) fn assert_stored(name: &str, page: &str) {
    let mut folders = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let folder = folders.find_map(|at| Some(at.join("docs/reference")).filter(|it| it.exists()));
    let path = folder.expect("the checkout contains the manual").join(name);
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        std::fs::write(&path, page).unwrap();
    }
    let stored = std::fs::read_to_string(&path).unwrap();
    assert!(stored == page, "{} is out of date; set UPDATE_GOLDENFILES=1", path.display());
}
