//! Prints the verdict of each part as soon as it is known, and the overall verdict at the end.

use std::io::{self, Write};

use pgraft_judge::Rank;
use pgraft_report::{Overview, OverviewLine, Verdict};

/// The verdict of one part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// Name of the part, as for `--only`.
    pub name: String,
    /// The result.
    pub rank: Rank,
    /// The reason, in one line.
    pub says: String,
    /// More lines for people, for example the smallest failing case.
    pub detail: Vec<String>,
    /// The command that reproduces a failure.
    pub repeat: Option<String>,
    /// File name of the part's own page, which is in the folder of the report.
    pub page: Option<String>,
    /// What never ran in this part, for the last line.
    pub gaps: Vec<String>,
}

impl Part {
    /// A part without details.
    pub fn new(name: &str, rank: Rank, says: impl Into<String>) -> Part {
        let (name, says) = (name.to_owned(), says.into());
        Part { name, rank, says, detail: Vec::new(), repeat: None, page: None, gaps: Vec::new() }
    }

    /// A part that passed.
    pub fn pass(name: &str, says: impl Into<String>) -> Part {
        Part::new(name, Rank::Pass, says)
    }

    /// A part that failed.
    pub fn fail(name: &str, says: impl Into<String>) -> Part {
        Part::new(name, Rank::Fail, says)
    }
}

/// Width of the column with the names of the parts.
const NAME_COLUMNS: usize = 18;

/// The verdicts so far. Each one is printed when it is added.
pub struct VerdictPrinter<'a> {
    out: &'a mut dyn Write,
    parts: Vec<Part>,
    remark: Option<String>,
}

impl<'a> VerdictPrinter<'a> {
    /// Prints to `out`.
    pub fn new(out: &'a mut dyn Write) -> VerdictPrinter<'a> {
        VerdictPrinter { out, parts: Vec::new(), remark: None }
    }

    /// Prints a line that is not a verdict.
    ///
    /// # Errors
    /// When the output is closed.
    pub fn print_line(&mut self, line: &str) -> io::Result<()> {
        writeln!(self.out, "{line}")?;
        self.out.flush()
    }

    /// Adds a remark to the last line, for example that something was not checked.
    pub fn remark(&mut self, text: &str) {
        self.remark =
            Some(self.remark.take().map_or(text.into(), |it| format!("{it}, and {text}")));
    }

    /// Remarks what never ran, unless a failure has ended the runs early.
    pub fn remark_gaps(&mut self, gaps: &[String]) {
        if !self.has_failed() {
            gaps.iter().for_each(|it| self.remark(it));
        }
    }

    /// Prints and stores the verdict of a part.
    ///
    /// # Errors
    /// When the output is closed.
    pub fn add(&mut self, part: Part) -> io::Result<()> {
        let rank = part.rank.to_string();
        writeln!(self.out, "{:NAME_COLUMNS$} {rank:8} {}", part.name, part.says)?;
        for line in &part.detail {
            writeln!(self.out, "    {line}")?;
        }
        if let Some(repeat) = &part.repeat {
            writeln!(self.out, "    again: {repeat}")?;
        }
        self.out.flush()?;
        self.remark_gaps(&part.gaps);
        self.parts.push(part);
        Ok(())
    }

    /// Whether a part has failed.
    pub fn has_failed(&self) -> bool {
        self.overall() == Rank::Fail
    }

    /// The verdicts so far.
    pub fn parts(&self) -> &[Part] {
        &self.parts
    }

    /// Prints the last line: PASSED if there was at least one part and all passed, otherwise
    /// FAILED. A part that was not decided has not passed.
    ///
    /// # Errors
    /// When the output is closed.
    pub fn end(self) -> io::Result<bool> {
        let passed = self.overall() == Rank::Pass;
        let word = if passed { "but" } else { "and" };
        let remark = self.remark.as_ref().map_or(String::new(), |text| format!(", {word} {text}"));
        writeln!(self.out, "{}{remark}", if passed { "PASSED" } else { "FAILED" })?;
        self.out.flush()?;
        Ok(passed)
    }

    fn overall(&self) -> Rank {
        self.parts.iter().map(|part| part.rank).max().unwrap_or(Rank::Unknown)
    }

    /// The data for the report page.
    pub fn overview(
        &self,
        title: String,
        facts: Vec<(String, String)>,
        reproduce: String,
    ) -> Overview {
        let lines = self.parts.iter().map(|part| {
            let mut detail = part.detail.clone();
            detail.extend(part.repeat.iter().map(|repeat| format!("again: {repeat}")));
            OverviewLine {
                part: part.name.clone(),
                verdict: verdict(part.rank),
                says: part.says.clone(),
                detail,
                page: part.page.clone(),
            }
        });
        let lines = lines.collect();
        Overview { title, verdict: verdict(self.overall()), facts, lines, reproduce }
    }
}

fn verdict(rank: Rank) -> Verdict {
    match rank {
        Rank::Pass => Verdict::Pass,
        Rank::Unknown => Verdict::Unknown,
        Rank::Fail => Verdict::Fail,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ended(parts: &[Rank]) -> (String, bool) {
        let mut out = Vec::new();
        let mut printer = VerdictPrinter::new(&mut out);
        for rank in parts {
            printer.add(Part::new("part", *rank, "says")).unwrap();
        }
        let passed = printer.end().unwrap();
        (String::from_utf8(out).unwrap(), passed)
    }

    #[test]
    fn prints_a_line_per_part_and_the_overall_verdict() {
        let (text, passed) = ended(&[Rank::Pass, Rank::Pass]);
        assert_eq!(text.lines().last(), Some("PASSED"));
        assert!(passed && text.starts_with("part               PASSED   says\n"), "{text}");
    }

    #[test]
    fn canary_an_unknown_verdict_or_no_verdict_does_not_pass() {
        for parts in [&[Rank::Pass, Rank::Unknown][..], &[Rank::Fail, Rank::Pass], &[]] {
            let (text, passed) = ended(parts);
            assert!(!passed && text.ends_with("FAILED\n"), "{text}");
        }
    }
}
