//! Finds the code blocks in a page of the manual, runs them, and compares their output with the
//! page. The caller decides where a block runs, and replaces the page's addresses.

use std::collections::BTreeMap;
use std::ops::Range;
use std::process::Command;

/// A code block.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Block {
    /// The headings of all sections that contain it, the innermost one last.
    pub headings: Vec<String>,
    /// The word after the opening fence.
    pub language: String,
    /// Its lines, without the indentation of the fence.
    pub text: String,
    /// The bytes of these lines in the page.
    pub span: Range<usize>,
    /// The next block, if that has the language `text` and the same heading.
    pub output: Option<Box<Block>>,
}

impl Block {
    /// Whether it is in the section with this heading, or in a part of that section.
    pub fn is_in(&self, heading: &str) -> bool {
        self.headings.iter().any(|own| own == heading)
    }

    /// The output that the page shows for it.
    pub fn expected(&self) -> Option<&str> {
        self.output.as_ref().map(|output| output.text.as_str())
    }
}

/// The text of a file of the checkout. With `include_str!`, each edit would compile the test again.
///
/// # Panics
/// If the file cannot be read.
pub fn read(path: &str) -> String {
    std::fs::read_to_string(crate::root().join(path)).unwrap_or_else(|why| panic!("{path}: {why}"))
}

/// The blocks of a page, in order. The output of a block is not listed separately.
pub fn blocks(page: &str) -> Vec<Block> {
    let (mut found, mut headings) = (Vec::<Block>::new(), Vec::new());
    let mut lines = page.split_inclusive('\n').scan(0, |end, line| {
        *end += line.len();
        Some((line, *end))
    });
    while let Some((line, end)) = lines.next() {
        let rest = line.trim_start_matches('#');
        if line.starts_with('#') && rest.starts_with(' ') {
            headings.resize(line.len() - rest.len() - 1, String::new());
            headings.push(rest.trim().to_owned());
        }
        let fence = line.split_once("```").filter(|(indent, _)| indent.trim().is_empty());
        let Some((indent, language)) = fence else { continue };
        let (headings, language) = (headings.clone(), language.trim().to_owned());
        let mut block = Block { headings, language, span: end..end, ..Block::default() };
        for (line, end) in lines.by_ref().take_while(|(line, _)| line.trim() != "```") {
            block.text += line.strip_prefix(indent).unwrap_or(line);
            block.span.end = end;
        }
        match found.last_mut().filter(|it| it.output.is_none() && it.headings == block.headings) {
            Some(last) if block.language == "text" => last.output = Some(Box::new(block)),
            _ => found.push(block),
        }
    }
    found
}

/// The lines of the first block that contains these words.
///
/// # Errors
/// If there is none.
pub fn example(page: &str, words: &str) -> Result<String, String> {
    let all = blocks(page).into_iter().flat_map(|it| [Some(it.text), it.output.map(|it| it.text)]);
    let found = all.flatten().find(|text| text.contains(words));
    found.ok_or_else(|| format!("the page has no example with \"{words}\""))
}

/// Runs commands until one fails, and returns their output and their error output. `bash`
/// determines the user, the folder and the environment variables.
///
/// # Errors
/// The commands and both outputs, if a command fails.
pub fn run(bash: &mut Command, commands: &str) -> Result<[String; 2], String> {
    let done = bash.args(["-euo", "pipefail", "-c", commands]).output();
    let done = done.map_err(|error| format!("bash does not start: {error}"))?;
    let outputs = [done.stdout, done.stderr].map(|it| String::from_utf8_lossy(&it).into_owned());
    let transcript = format!("{commands}\n{}", outputs.concat());
    println!("{transcript}");
    done.status.success().then_some(outputs).ok_or(transcript)
}

/// The commands of one section of a page, in order. A test must run all of them.
pub struct Section {
    blocks: std::vec::IntoIter<Block>,
    last: Block,
    replacements: BTreeMap<String, String>,
}

impl Section {
    /// # Panics
    /// If the section has no commands, or a block other than commands, their output and settings.
    pub fn of(page: &str, heading: &str) -> Section {
        let mut blocks = blocks(page);
        blocks.retain(|it| it.is_in(heading) && (it.language != "conf" || it.output.is_some()));
        assert!(!blocks.is_empty(), "there are no commands under {heading:?}");
        assert_eq!(blocks.iter().find(|it| it.language != "sh"), None, "this block cannot run");
        let (last, replacements) = Default::default();
        Section { blocks: blocks.into_iter(), last, replacements }
    }

    /// Replaces an address or another text of the page.
    pub fn replace(&mut self, text: &str, by: &str) {
        self.replacements.insert(text.to_owned(), by.to_owned());
    }

    /// Runs the next block.
    ///
    /// # Panics
    /// If a command fails, or if the output differs from that on the page. Numbers and spaces may
    /// differ.
    pub fn run(&mut self, bash: &mut Command) {
        self.last = self.blocks.next().expect("the section has more commands");
        self.repeat(bash);
    }

    /// Runs the last block again, usually on another server.
    pub fn repeat(&self, bash: &mut Command) {
        let commands = self.replaced(&self.last.text);
        let [shown, _] = run(bash, &commands).unwrap_or_else(|why| panic!("failed: {why}"));
        if let Some(expected) = self.last.expected() {
            assert_eq!(pattern(&shown), pattern(&self.replaced(expected)), "output of {commands}");
        }
    }

    fn replaced(&self, text: &str) -> String {
        let replace = |text: String, (from, to): (&String, &String)| text.replace(from, to);
        self.replacements.iter().fold(text.to_owned(), replace)
    }
}

impl Drop for Section {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            assert_eq!(self.blocks.next(), None, "this block is not tested");
        }
    }
}

/// The words of each line, with `0` for each number.
fn pattern(text: &str) -> Vec<Vec<String>> {
    let word = |word: &str| {
        let zero = |c: char| if c.is_ascii_digit() { '0' } else { c };
        let mut letters: Vec<char> = word.chars().map(zero).collect();
        letters.dedup_by(|one, before| (*one, *before) == ('0', '0'));
        letters.into_iter().collect()
    };
    let lines = text.lines().filter(|line| !line.trim().is_empty());
    lines.map(|line| line.split_whitespace().map(word).collect()).collect()
}

#[test]
fn canary_another_output_is_found() {
    assert_eq!(pattern("index  12\n"), pattern("\n  index 7"));
    assert_ne!(pattern("index 12"), pattern("time 12"));
    assert_ne!(pattern("index 12"), pattern("index"));
    let page = "## A\n1. Run:\n   ```sh\n   # a\n   echo $X\n   ```\n```text\nyes\n```\n";
    for (value, is_right) in [("yes", true), ("no", false)] {
        let follow = || Section::of(page, "A").run(Command::new("bash").env("X", value));
        assert_eq!(std::panic::catch_unwind(follow).is_ok(), is_right);
    }
}
