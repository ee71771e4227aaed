//! Chooses what a restore or an upgrade prints while it runs.

use std::collections::BTreeMap;

use pgraft_run_types::eras::{CommandProgress, STEPS};

/// The note of a server is printed when it has lasted for so many looks, and then again if its
/// numbers have changed. Most notes pass sooner.
const LOOKS: u64 = 10;

/// By the words of each present line: its number of looks, and the text that was printed.
#[derive(Default)]
pub(super) struct Shown(BTreeMap<String, (u64, String)>);

impl Shown {
    /// A program gets all notes, and no numbers of steps.
    pub(super) fn new_lines(&mut self, now: &CommandProgress, for_program: bool) -> Vec<String> {
        let (mut before, mut new) = (std::mem::take(&mut self.0), Vec::new());
        for (place, line) in now.lines.iter().enumerate() {
            let (name, rest) = line.split_once(':').unwrap_or((line, ""));
            let is_digit = |it: char| it.is_ascii_hexdigit() && !it.is_lowercase();
            let words = format!("{name}{}", rest.replace(is_digit, ""));
            let (looks, mut printed) = before.remove(&words).unwrap_or_default();
            let is_urgent = for_program || !line.starts_with(' ');
            let is_due = looks % LOOKS == 0 && (looks > 0 || is_urgent);
            if printed != *line && (is_due || !now.is_running) {
                let step = now.step.filter(|_| place == 0 && !for_program);
                new.push(step.map_or_else(|| line.clone(), |it| format!("[{it}/{STEPS}] {line}")));
                printed.clone_from(line);
            }
            self.0.insert(words, (looks + 1, printed));
        }
        new
    }
}

/// One line for a terminal with 80 columns.
pub(super) fn bar(now: &CommandProgress, seconds: u64) -> String {
    let width = 4 * usize::from(STEPS);
    let done =
        now.step.map(|it| format!("[{:width$}] ", "#".repeat(4 * usize::from(it.max(1)) - 2)));
    let note = now.lines.iter().find(|it| it.starts_with(' ')).map_or("", String::as_str);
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
        let notes = (0..15).map(|it| format!("  b: {it} % copied")).chain(["  b: waits".into()]);
        let mut shown = Shown::default();
        let printed = Vec::from_iter(notes.flat_map(|it| shown.new_lines(&at(it), false)));
        assert_eq!(printed, ["[3/5] a starts", "  b: 10 % copied"]);
        let last = CommandProgress { is_running: false, ..at("  b: waits".into()) };
        assert_eq!(shown.new_lines(&last, false), ["  b: waits"]);
        assert_eq!(bar(&last, 7), "[##########          ] 7 s  b: waits");
    }
}
