//! Reads the templates in operations.toml and draws random commands and queries from them. The
//! format is defined by `workload::custom` in pgraft-chaos.

use std::path::{Path, PathBuf};

use pgraft_chaos::seed::Seed;
use pgraft_chaos::workload::Custom;
use pgraft_chaos::workload::custom::Drawn;
use pgraft_judge::history::Call;

/// Maximum number of clients.
pub(crate) const CLIENTS: usize = 4;
/// Name of the file in a project.
pub const FILE: &str = "operations.toml";
/// Maximum number of additional draws while looking for commands. If all of them give queries, the
/// templates contain no usable command.
pub(crate) const DRAWS_MAX: u64 = 10_000;

/// The templates and their file.
#[derive(Clone, Debug)]
pub struct Operations {
    /// Path of the file.
    pub path: PathBuf,
    /// The templates.
    pub templates: Custom,
}

impl Operations {
    /// Reads the templates from the file `given`. By default, this is `operations.toml` in the
    /// module's folder or, if the module is inside a folder `target`, in the parent of that folder.
    ///
    /// # Errors
    /// When there is no such file, it is malformed, or it contains no command. The error is a
    /// message for the user.
    pub fn of(module: &Path, given: Option<&Path>) -> Result<Operations, String> {
        let path = match given {
            Some(given) => given.to_owned(),
            None => default_path(module)?,
        };
        let shown = path.display();
        let text = std::fs::read_to_string(&path).map_err(|why| format!("{shown}: {why}"))?;
        let templates = Custom::parse(&text).map_err(|why| format!("{shown}: {why}"))?;
        let operations = Operations { path: path.clone(), templates };
        let seed = Seed::new(0);
        if operations.commands(seed, "is there one", 1).is_empty() {
            return Err(format!("{shown}: no operation is a command, so nothing would change"));
        }
        Ok(operations)
    }

    /// Uses the option `--config` instead of the configuration in the file.
    #[must_use]
    pub fn configured(mut self, config: Option<&String>) -> Operations {
        self.templates.config = config.cloned().unwrap_or(self.templates.config);
        self
    }

    /// The initial configuration of the machine.
    pub fn config(&self) -> &[u8] {
        self.templates.config.as_bytes()
    }

    /// The options that select these operations again, for a shell.
    pub fn options(&self) -> String {
        let path = self.path.display();
        match self.templates.config.replace('\'', r"'\''") {
            config if config.is_empty() => format!("--operations {path}"),
            config => format!("--operations {path} --config '{config}'"),
        }
    }

    /// Name of the machine.
    pub fn machine(&self) -> &str {
        self.templates.machine()
    }

    /// Draws `count` commands. Returns fewer only if the templates rarely or never give a command.
    pub fn commands(&self, seed: Seed, purpose: &str, count: usize) -> Vec<Drawn> {
        let (mut templates, mut rng) = (self.templates.clone(), seed.stream(purpose));
        templates.keeps_placeholders = true;
        let mut commands = Vec::new();
        let most = DRAWS_MAX + count as u64;
        for number in 0..most {
            if commands.len() == count {
                break;
            }
            let drawn = templates.draw(number % CLIENTS as u64, &mut rng);
            commands.extend(drawn.filter(|it| it.operation.call == Call::Command));
        }
        commands
    }
}

fn default_path(module: &Path) -> Result<PathBuf, String> {
    let folder = module.parent().unwrap_or(Path::new(""));
    let mut places = vec![folder.join(FILE)];
    let whole = std::path::absolute(module).unwrap_or_else(|_| module.to_owned());
    let target = whole.ancestors().find(|place| place.file_name().is_some_and(|n| n == "target"));
    places.extend(target.and_then(Path::parent).map(|project| project.join(FILE)));
    let found = places.iter().find(|place| place.is_file()).cloned();
    found.ok_or_else(|| {
        let shown: Vec<String> = places.iter().map(|place| place.display().to_string()).collect();
        format!(
            "{}: there is no file {}; write one (see docs/MACHINES.md) or pass one with \
             --operations",
            module.display(),
            shown.join(" and no ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(text: &str) -> (tempfile::TempDir, PathBuf) {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join(FILE), text).unwrap();
        let module = folder.path().join("a.wasm");
        (folder, module)
    }

    const COUNTER: &str = "machine = \"counter\"\n[[operation]]\ncall = \"command\"\ntext = \"a\"\n\
                           [[operation]]\ncall = \"query\"\ntext = \"a\"\n";

    #[test]
    fn templates_are_found_beside_a_module_and_above_target() {
        let (folder, module) = written(COUNTER);
        let found = Operations::of(&module, None).unwrap();
        assert_eq!((found.machine(), &found.path), ("counter", &folder.path().join(FILE)));
        let built = folder.path().join("target/machine/a.wasm");
        assert_eq!(Operations::of(&built, None).unwrap().path, found.path);
        let commands = found.commands(Seed::new(1), "test", 5);
        assert!(commands.len() == 5 && commands.iter().all(|one| one.written == b"a"));
    }

    #[test]
    fn errors_name_the_missing_or_malformed_file() {
        let nowhere = Operations::of(Path::new("/no/where/a.wasm"), None).unwrap_err();
        assert!(nowhere.contains("--operations") && nowhere.contains("/no/where"), "{nowhere}");
        let cases = [
            ("machine = 1", "machine"),
            ("machine = \"c\"\nwords = 1\n", "words"),
            (&COUNTER.replace("text = \"a\"", "text = \"{what}\""), "{what}"),
            (&COUNTER.replace("command", "query"), "no operation is a command"),
        ];
        for (text, named) in cases {
            let (folder, module) = written(text);
            let why = Operations::of(&module, None).unwrap_err();
            assert!(why.contains(named), "{why}");
            assert!(why.contains(&*folder.path().to_string_lossy()), "{why}");
        }
    }
}
