//! Chooses what a restore or an upgrade prints while it runs. The command polls the progress, and
//! gets lines about the whole cluster, and indented notes of single servers. A new line about the
//! cluster is printed at once, and a note only if it lasts.

use std::collections::BTreeMap;

use pgraft_run_types::eras::{CommandProgress, STEPS};

/// The note of a server is printed when it has lasted for this many polls, and then at the same
/// interval if its numbers have changed. Most notes pass sooner.
const NOTE_POLLS: u64 = 10;

/// Remembers the lines of the last poll. The key is a line without the numbers and LSNs after its
/// colon, so that a line whose counter advances stays the same line.
#[derive(Default)]
pub(super) struct ProgressPrinter {
    seen: BTreeMap<String, SeenLine>,
}

#[derive(Default)]
struct SeenLine {
    /// How many polls in a row have had the line.
    polls: u64,
    /// The text that was last printed for it, or an empty one.
    printed: String,
}

impl ProgressPrinter {
    /// Returns the lines to print after this poll. With `for_program`, for JSON output, notes are
    /// not held back, and steps have no numbers.
    pub(super) fn new_lines(
        &mut self,
        progress: &CommandProgress,
        for_program: bool,
    ) -> Vec<String> {
        let mut before = std::mem::take(&mut self.seen);
        let mut new = Vec::new();
        for (index, line) in progress.lines.iter().enumerate() {
            let (name, rest) = line.split_once(':').unwrap_or((line, ""));
            // LSNs have the digits A to F. The letters a to f belong to words.
            let is_digit = |it: char| it.is_ascii_hexdigit() && !it.is_lowercase();
            let key = format!("{name}{}", rest.replace(is_digit, ""));
            let SeenLine { polls, mut printed } = before.remove(&key).unwrap_or_default();
            let is_urgent = for_program || !line.starts_with(' ');
            // `polls` is 0 for a new line. The last poll prints all that is outstanding.
            let is_due = polls % NOTE_POLLS == 0 && (polls > 0 || is_urgent);
            if printed != *line && (is_due || !progress.is_running) {
                // The first line describes the current step, and gets its number.
                let step = if index == 0 && !for_program { progress.step } else { None };
                new.push(step.map_or_else(|| line.clone(), |it| format!("[{it}/{STEPS}] {line}")));
                printed.clone_from(line);
            }
            self.seen.insert(key, SeenLine { polls: polls + 1, printed });
        }
        new
    }
}

/// A line for a terminal with 80 columns: a bar, the elapsed time, and the first note. The bar has
/// four characters for each step, and ends in the middle of the current one.
pub(super) fn progress_bar(progress: &CommandProgress, seconds: u64) -> String {
    let width = 4 * usize::from(STEPS);
    let done =
        progress.step.map(|it| format!("[{:width$}] ", "#".repeat(4 * usize::from(it.max(1)) - 2)));
    let note = progress.lines.iter().find(|it| it.starts_with(' ')).map_or("", String::as_str);
    let line = format!("{}{seconds} s{note}", done.unwrap_or_default());
    line.chars().filter(|it| !it.is_control()).take(79).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_numbered_and_only_lasting_notes_are_printed() {
        let at = |note: String| {
            let lines = vec!["a starts".to_owned(), note];
            CommandProgress { lines, step: Some(3), is_running: true, ..CommandProgress::default() }
        };
        // One note counts through 15 polls, and is due at 10 (`NOTE_POLLS`). The note "waits" is
        // too young to be printed before the command ends.
        let notes = (0..15).map(|it| format!("  b: {it} % copied")).chain(["  b: waits".into()]);
        let mut printer = ProgressPrinter::default();
        let printed = Vec::from_iter(notes.flat_map(|it| printer.new_lines(&at(it), false)));
        assert_eq!(printed, ["[3/5] a starts", "  b: 10 % copied"]);
        let last = CommandProgress { is_running: false, ..at("  b: waits".into()) };
        assert_eq!(printer.new_lines(&last, false), ["  b: waits"]);
        assert_eq!(progress_bar(&last, 7), "[##########          ] 7 s  b: waits");
    }
}
