//! Reads a machine from a `.wasm` file and compiles it. This program contains the compiler; the
//! node does not.

use std::path::PathBuf;

use crate::machine::module::Module;
use crate::machine::subject::{Invariant, Subject, WAKES};

/// Command-line options that describe a machine.
///
/// Bytes (commands, configuration, query, answer) are given as `0x` followed by hexadecimal digits,
/// or as text.
#[derive(clap::Args, Clone, Debug)]
pub struct MachineFile {
    /// Module file: a core WASM module or a component.
    pub path: PathBuf,
    /// Name of the machine; by default the name of the file.
    #[arg(long)]
    pub name: Option<String>,
    /// Initial configuration of the machine.
    #[arg(long, default_value = "")]
    pub config: String,
    /// Commands of one client in order, separated by commas; repeat the option for each client.
    #[arg(long = "client", value_name = "COMMANDS", required_unless_present = "commands")]
    pub clients: Vec<String>,
    /// File with more clients: each line has the commands of one client.
    #[arg(long, value_name = "FILE")]
    pub commands: Option<PathBuf>,
    /// Query that the machine must answer in every state.
    #[arg(long)]
    pub invariant_query: Option<String>,
    /// Required answer to that query; by default any answer except a rejection.
    #[arg(long, requires = "invariant_query")]
    pub expect: Option<String>,
    /// Maximum number of repeated commands in one log.
    #[arg(long, default_value_t = 1)]
    pub repeats: u8,
    /// Maximum number of wake-ups in one log.
    #[arg(long, default_value_t = WAKES)]
    pub wakes: u8,
    /// Checks the module without real hosts, which is much faster.
    #[arg(long)]
    pub no_hosts: bool,
}

impl MachineFile {
    /// Name of the machine.
    ///
    /// # Errors
    /// If no name is given and the path has no file name.
    pub fn name(&self) -> Result<String, String> {
        let stem = self.path.file_stem().map(|stem| stem.to_string_lossy().into_owned());
        self.name.clone().or(stem).ok_or_else(|| "the machine has no name".to_owned())
    }

    /// The commands of each client.
    ///
    /// # Errors
    /// If the file with commands cannot be read, or a command has invalid hexadecimal digits.
    pub fn clients(&self) -> Result<Vec<Vec<Vec<u8>>>, String> {
        let mut lines = self.clients.clone();
        if let Some(path) = &self.commands {
            let text = std::fs::read_to_string(path);
            let text = text.map_err(|why| format!("{}: {why}", path.display()))?;
            let lists = text.lines().map(str::trim).filter(|line| !line.is_empty());
            lines.extend(lists.map(str::to_owned));
        }
        let list = |line: &String| commands(line).map(bytes).collect::<Result<_, _>>();
        lines.iter().map(list).collect()
    }

    /// Reads and compiles the module.
    ///
    /// # Errors
    /// If the file cannot be read, or the module cannot be compiled or used.
    pub fn subject(&self) -> Result<Subject, String> {
        let shown = self.path.display();
        let guest = std::fs::read(&self.path).map_err(|why| format!("{shown}: {why}"))?;
        let component =
            pgraft_engine::component(&guest).map_err(|error| format!("{shown}: {error:#}"))?;
        let compiled = pgraft_engine::precompile(&component);
        let compiled = compiled.map_err(|error| format!("{shown}: {error:#}"))?;
        self.subject_from(&Module::new(&self.name()?, component, compiled))
    }

    /// Makes a subject from a module that is already compiled.
    ///
    /// # Errors
    /// If the module cannot be used, or an option is invalid.
    pub fn subject_from(&self, module: &Module) -> Result<Subject, String> {
        let config = bytes(&self.config)?;
        let subject =
            Subject::new(module, &config, self.clients()?).map_err(|fault| fault.to_string())?;
        let invariant = match &self.invariant_query {
            None => Invariant::None,
            Some(query) => {
                let expected = self.expect.as_deref().map(bytes).transpose()?;
                Invariant::Query { query: bytes(query)?, expected }
            }
        };
        let subject = Subject { wakes: self.wakes, ..subject };
        let subject = subject.with_invariant(invariant).repeating(self.repeats);
        Ok(if self.no_hosts { subject.without_hosts() } else { subject })
    }
}

/// Splits a line at its commas, except for those inside of a command that begins like JSON.
fn commands(line: &str) -> impl Iterator<Item = &str> {
    let (mut depth, mut is_first, mut is_quoted, mut is_escaped) = (0, true, false, false);
    line.split(move |letter| {
        match letter {
            _ if std::mem::take(&mut is_escaped) => {}
            '\\' if is_quoted => is_escaped = true,
            '"' if is_quoted || is_first || depth > 0 => is_quoted = !is_quoted,
            '{' | '[' if !is_quoted && (is_first || depth > 0) => depth += 1,
            '}' | ']' if !is_quoted && depth > 0 => depth -= 1,
            _ => {}
        }
        let ends = letter == ',' && depth == 0 && !is_quoted;
        is_first = ends || (is_first && letter == ' ');
        ends
    })
}

/// Parses bytes from the command line.
fn bytes(word: &str) -> Result<Vec<u8>, String> {
    let Some(digits) = word.strip_prefix("0x") else { return Ok(word.as_bytes().to_vec()) };
    if digits.len() % 2 != 0 || !digits.is_ascii() {
        return Err(format!("{word:?}: an even number of hexadecimal digits is needed"));
    }
    let pairs = (0..digits.len()).step_by(2);
    let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16);
    pairs.map(|at| byte(at).map_err(|error| format!("{word:?}: {error}"))).collect()
}
