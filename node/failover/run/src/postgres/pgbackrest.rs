//! Builds pgBackRest commands, such as `info` and `restore`, from the operator's `restore_command`.
//! They reuse its program and its options for the repository, so pgraft needs no settings for
//! these.

use std::path::Path;

use tokio::process::Command;

use super::programs::Programs;

/// The beginnings of the options that say where the repository is. Each other option belongs to
/// `archive-get` or to the running server, and pgBackRest refuses one that a command does not use.
const REPOSITORY_OPTIONS: [&str; 6] =
    ["config", "stanza", "repo", "cmd-ssh", "io-timeout", "lock-path"];

/// The command for the data directory `pgdata`; `None` unless `restore_command` is a plain call of
/// pgBackRest.
pub(crate) fn command(
    programs: &Programs,
    restore_command: &str,
    subcommand: &str,
    pgdata: &Path,
) -> Option<Command> {
    let mut command = programs
        .shell(&format!("{} \"$@\"", program_and_options(restore_command, subcommand)?), pgdata);
    // "sh" becomes `$0`. The rest, and the arguments that the caller adds, become `$@`.
    command.args(["sh", "--log-level-console=off", "--log-level-stderr=warn", subcommand]);
    command.env("PGBACKREST_PG1_PATH", pgdata);
    Some(command)
}

/// The words up to the program, and the options to reuse, with their quotes. A value that is a word
/// of its own is kept if its option is.
fn program_and_options(restore_command: &str, subcommand: &str) -> Option<String> {
    let words = words(restore_command)?;
    let is_program = |word: &&str| word.contains("pgbackrest") && !word.contains('=');
    let end = words.iter().position(is_program)?;
    if !restore_command.contains("archive-get") {
        return None;
    }
    let mut kept = words[..=end].to_vec();
    let mut is_kept = true;
    for word in &words[end + 1..] {
        let bare = word.trim_matches(['"', '\'']);
        if let Some(option) = bare.strip_prefix("--") {
            let option = option.trim_start_matches("no-").trim_start_matches("reset-");
            is_kept = REPOSITORY_OPTIONS.iter().any(|it| option.starts_with(it))
                || (option.starts_with("pg-version-force") && subcommand != "info");
        } else if bare == "archive-get" || bare.ends_with("%f") || bare.ends_with("%p") {
            is_kept = false;
        }
        if is_kept {
            kept.push(word);
        }
    }
    // In a `restore_command`, `%%` stands for a percent sign.
    Some(kept.join(" ").replace("%%", "%"))
}

/// Splits a line as the shell does. Returns `None` if the line has several commands.
fn words(line: &str) -> Option<Vec<&str>> {
    let mut words = Vec::new();
    let mut start = 0;
    let mut quote = None;
    let mut previous = ' ';
    for (at, letter) in line.char_indices() {
        let before = std::mem::replace(&mut previous, letter);
        match (quote, letter) {
            // An escaped letter has no meaning, and is forgotten so that it escapes nothing itself.
            _ if before == '\\' && quote != Some('\'') => previous = ' ',
            (None, '"' | '\'') => quote = Some(letter),
            (Some(open), _) if open == letter => quote = None,
            // This is a redirection, as in `2>&1`.
            (None, '&') if before == '>' => {}
            (None, ';' | '|' | '&') => return None,
            (None, ' ' | '\t') => {
                words.push(&line[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    Some(words.into_iter().chain([&line[start..]]).filter(|it| !it.is_empty()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_options_for_the_repository_are_kept_however_they_are_typed() {
        for (restore_command, expected) in [
            ("pgbackrest --stanza=a archive-get %f \"%p\"", "pgbackrest --stanza=a"),
            ("pgbackrest --pg1-path /a --stanza  a archive-get %f %p", "pgbackrest --stanza a"),
            ("pgbackrest archive-get --repo 2 %f --log-level-file off %p", "pgbackrest --repo 2"),
            ("pgbackrest --no-archive-async --no-config archive-get", "pgbackrest --no-config"),
            ("pgbackrest --pg1-path='/a --repo' archive-get %f %p >/a 2>&1", "pgbackrest"),
            (
                "env -u A B=/pgbackrest /bin/pgbackrest --config '/a  b;' archive-get %f %p",
                "env -u A B=/pgbackrest /bin/pgbackrest --config '/a  b;'",
            ),
            (r"pgbackrest --config=/a\ 5%% archive-get %f %p", r"pgbackrest --config=/a\ 5%"),
        ] {
            assert_eq!(
                program_and_options(restore_command, "info").as_deref(),
                Some(expected),
                "{restore_command}"
            );
        }
        for restore_command in
            ["cp /pgbackrest/%f %p", "pgbackrest archive-get %f %p || cp /a/%f %p"]
        {
            assert_eq!(program_and_options(restore_command, "info"), None, "{restore_command}");
        }
    }
}
