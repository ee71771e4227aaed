//! `pgraft-check new`: creates a project folder with a small working machine, which the author then
//! replaces.

mod sdk;
pub mod update;
mod workspace;

use std::fmt;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use self::workspace::Workspace;

/// The programming language of a project.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Language {
    /// Rust, with the crate pgraft-sdk.
    Rust,
    /// C, with `pgraft.h`, compiled by zig.
    C,
    /// Zig, with `pgraft.zig`.
    Zig,
    /// JavaScript, which runs on QuickJS.
    Js,
    /// TypeScript, with packages from npm.
    Ts,
}

impl fmt::Display for Language {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Language::Rust => "Rust",
            Language::C => "C",
            Language::Zig => "Zig",
            Language::Js => "JavaScript",
            Language::Ts => "TypeScript",
        })
    }
}

/// Arguments of `new`.
#[derive(Clone, Debug, clap::Args)]
pub struct Arguments {
    /// Name of the machine and of its new folder.
    pub name: String,
    /// Programming language of the machine.
    #[arg(long, value_enum, default_value_t = Language::Rust)]
    pub lang: Language,
    /// Existing folder in which the project folder is created.
    #[arg(long, value_name = "FOLDER", default_value = ".")]
    pub within: PathBuf,
    /// For Rust: use the SDK in this folder, statemachines/sdk of a checkout of pgraft [default:
    /// the project gets a copy of the SDK].
    #[arg(long, value_name = "FOLDER")]
    pub sdk: Option<PathBuf>,
}

/// Maximum length of a name, in bytes.
const NAME_BYTES_MAX: usize = 40;
/// Names that a Rust package cannot have (keywords), or that would conflict with a crate that
/// machines use.
const RUST_WORDS: [&str; 50] = [
    "abstract",
    "alloc",
    "as",
    "async",
    "await",
    "become",
    "box",
    "break",
    "const",
    "continue",
    "core",
    "crate",
    "do",
    "dyn",
    "else",
    "enum",
    "extern",
    "false",
    "final",
    "fn",
    "for",
    "gen",
    "if",
    "impl",
    "in",
    "let",
    "loop",
    "macro",
    "match",
    "mod",
    "move",
    "mut",
    "override",
    "pgraft",
    "pgraft-sdk",
    "priv",
    "proc-macro",
    "pub",
    "ref",
    "return",
    "self",
    "serde",
    "static",
    "std",
    "struct",
    "super",
    "test",
    "trait",
    "true",
    "type",
];

/// Creates the project folder.
///
/// # Errors
/// When the name is invalid, the folder exists, the SDK is missing, or a file cannot be written.
/// The error is a message for the user.
pub fn run(arguments: &Arguments, out: &mut dyn Write) -> Result<bool, String> {
    let Arguments { name, lang, within, .. } = arguments;
    check_name(name)?;
    let folder = within.join(name);
    let shown = folder.display();
    if folder.exists() {
        return Err(format!("{shown} already exists; choose another name or remove it"));
    }
    let given_sdk = arguments.sdk.as_deref().map(given_sdk).transpose()?;
    let workspace = Workspace::around(&folder);
    let files = match (lang, &workspace) {
        (Language::Rust, Workspace::Member { sdk }) => member(name, given_sdk, &folder, sdk)?,
        (Language::Rust, _) => rust(name, given_sdk.as_deref()),
        _ if given_sdk.is_some() => return Err(format!("--sdk is for Rust, not for {lang}")),
        (_, Workspace::Member { .. }) => {
            return Err(format!(
                "a cargo workspace has {shown} among its members, and would fail at a project in \
                 {lang}; choose another folder with --within, or add it to exclude"
            ));
        }
        (Language::Ts, _) => typescript(name),
        (other, _) => plain(*other, name),
    };
    write_files(&folder, &files)?;
    let output_error = |why: std::io::Error| format!("standard output: {why}");
    writeln!(out, "created {shown}: a machine in {lang}").map_err(output_error)?;
    if let (Language::Rust, Workspace::Foreign) = (lang, workspace) {
        let how = format!("add it to members, and run pgraft machine update-sdk {shown}");
        writeln!(out, "to make it a part of the workspace above it, {how}")
            .map_err(output_error)?;
    }
    let next = match lang {
        Language::Ts => format!("cd {shown} && npm install && pgraft machine test"),
        _ => format!("pgraft machine test {shown}"),
    };
    writeln!(out, "next: {next}").map_err(output_error)?;
    Ok(true)
}

/// Checks a name, which is used for the package, the folder and the machine.
fn check_name(name: &str) -> Result<(), String> {
    let wrong = |why: &str| Err(format!("\"{name}\" cannot be a machine's name: {why}"));
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        return wrong(&format!("a name has 1 to {NAME_BYTES_MAX} letters"));
    }
    if !name.starts_with(|c: char| c.is_ascii_lowercase()) || !name.chars().all(plain) {
        return wrong("a name has small letters a to z, digits and -, and begins with a letter");
    }
    if name.ends_with('-') || name.contains("--") {
        return wrong("each - must be between letters or digits");
    }
    if pgraft_host::system::is_system(name) {
        return wrong("the cluster uses it itself");
    }
    if RUST_WORDS.contains(&name) {
        return wrong("it is a Rust keyword or the name of a crate that machines use");
    }
    Ok(())
}

/// Checks the folder of `--sdk`, and returns its absolute path.
fn given_sdk(folder: &Path) -> Result<PathBuf, String> {
    if !folder.join("Cargo.toml").is_file() {
        return Err(format!("--sdk {}: there is no Cargo.toml in it", folder.display()));
    }
    folder.canonicalize().map_err(|why| format!("{}: {why}", folder.display()))
}

/// Path and content of each file.
type Files = Vec<(String, String)>;

fn write_files(folder: &Path, files: &Files) -> Result<(), String> {
    for (path, text) in files {
        let file = folder.join(path);
        let parent = file.parent().expect("the file is in a folder");
        fs::create_dir_all(parent).map_err(|why| format!("{}: {why}", parent.display()))?;
        fs::write(&file, text).map_err(|why| format!("{}: {why}", file.display()))?;
    }
    Ok(())
}

/// A machine in Rust as a member of a workspace, whose copy of the SDK is at the path `shared`.
fn member(
    name: &str,
    given: Option<PathBuf>,
    folder: &Path,
    shared: &str,
) -> Result<Files, String> {
    let mut files = rust(name, Some(given.as_deref().unwrap_or(Path::new(shared))));
    files.retain(|(path, _)| path != "Cargo.lock" && path != "rust-toolchain.toml");
    // The examples of all members are built into one folder.
    let example = format!("[[example]]\nname = \"{name}-native\"\npath = \"examples/native.rs\"\n");
    files[0].1 = workspace::without_own(&files[0].1) + &example;
    fs::create_dir_all(folder).map_err(|why| format!("{}: {why}", folder.display()))?;
    if given.is_none() && !folder.join(shared).exists() {
        files.extend(sdk::files(shared));
    }
    Ok(files)
}

/// A machine in Rust. It uses the SDK in the folder `given_sdk`, or a copy of its own.
fn rust(name: &str, given_sdk: Option<&Path>) -> Files {
    const TEMPLATES: [(&str, &str); 5] = [
        ("Cargo.toml", include_str!("../templates/rust/Cargo.toml.in")),
        ("src/lib.rs", include_str!("../templates/rust/lib.rs")),
        ("tests/machine.rs", include_str!("../templates/rust/tests.rs")),
        ("examples/native.rs", include_str!("../templates/rust/native.rs")),
        ("operations.toml", include_str!("../templates/rust/operations.toml")),
    ];
    let sdk_shown = given_sdk.unwrap_or(Path::new(sdk::FOLDER)).display().to_string();
    let (type_name, crate_name) = (type_name(name), name.replace('-', "_"));
    let filled = |text: &str| {
        text.replace("{{name}}", name)
            .replace("{{Type}}", &type_name)
            .replace("{{crate}}", &crate_name)
            .replace("{{sdk}}", &sdk_shown)
    };
    let mut files: Files =
        TEMPLATES.iter().map(|(path, text)| ((*path).to_owned(), filled(text))).collect();
    let toolchain = include_str!("../../../rust-toolchain.toml").split_inclusive('\n');
    let toolchain = toolchain.filter(|line| !line.starts_with('#')).collect();
    files.push(("rust-toolchain.toml".to_owned(), toolchain));
    // Cargo.lock contains the versions with which the SDK is tested. Cargo removes the packages
    // that the project does not use.
    let lock = given_sdk.and_then(|sdk| fs::read_to_string(sdk.join("../../Cargo.lock")).ok());
    let lock = lock.unwrap_or_else(|| include_str!("../../../Cargo.lock").to_owned());
    files.push(("Cargo.lock".to_owned(), lock));
    let mut listed = "| `src/lib.rs` | the machine |\n\
        | `tests/machine.rs` | plain tests: `cargo test` |\n\
        | `examples/native.rs` | the machine as a program, which `test` compares |\n"
        .to_owned();
    if given_sdk.is_none() {
        files.extend(sdk::files(sdk::FOLDER));
        listed += "| `sdk/` | a copy of pgraft's SDK: `cargo doc -p pgraft-sdk --open` |\n";
    }
    let call = r#"{"put":{"what":"apples","amount":3}}"#;
    files.extend(common_files(Language::Rust, name, &listed, call, r#"{"get":"apples"}"#));
    files
}

/// The same machine as in Rust.
fn typescript(name: &str) -> Files {
    let templates = [
        ("machine.ts", include_str!("../templates/ts/machine.ts")),
        ("package.json", include_str!("../templates/ts/package.json")),
        ("tsconfig.json", include_str!("../templates/ts/tsconfig.json")),
        ("operations.toml", include_str!("../templates/rust/operations.toml")),
        ("pgraft.d.ts", pgraft_build::TYPESCRIPT_DECLARATIONS),
    ];
    let filled = templates.map(|(path, text)| (path.to_owned(), text.replace("{{name}}", name)));
    let listed = "| `machine.ts` | the machine |\n\
        | `package.json` | tools and packages: run `npm install` first |\n\
        | `pgraft.d.ts` | the types of everything that pgraft provides |\n";
    let call = r#"{"put":{"what":"apples","amount":3}}"#;
    [filled.into(), common_files(Language::Ts, name, listed, call, r#"{"get":"apples"}"#)].concat()
}

/// A machine in a single file: the counter of statemachines/examples under another name.
fn plain(language: Language, name: &str) -> Files {
    let (file, text) = match language {
        Language::C => {
            ("machine.c", include_str!("../../../statemachines/examples/counter-c/machine.c"))
        }
        Language::Zig => {
            ("machine.zig", include_str!("../../../statemachines/examples/counter-zig/machine.zig"))
        }
        Language::Js | Language::Rust | Language::Ts => {
            ("machine.js", include_str!("../../../statemachines/examples/counter-js/machine.js"))
        }
    };
    let about = format!("The state machine {name}: counters with names. Replace it with your own.");
    let own = text.replace("\"counter\"", &format!("\"{name}\"")).lines().enumerate().fold(
        String::new(),
        |mut text, (number, line)| {
            let mark: String = line.chars().take_while(|c| *c == '/' || *c == '!').collect();
            match number {
                0 => text.push_str(&format!("{mark} {about}")),
                _ => text.push_str(line),
            }
            text.push('\n');
            text
        },
    );
    let operations = include_str!("../templates/operations.toml").replace("{{name}}", name);
    let mut files = vec![(file.to_owned(), own), ("operations.toml".to_owned(), operations)];
    let listed = format!("| `{file}` | the machine |\n");
    files.extend(common_files(
        language,
        name,
        &listed,
        r#"{"add":"apples"}"#,
        r#"{"get":"apples"}"#,
    ));
    files
}

/// The files that projects in all languages have.
fn common_files(language: Language, name: &str, listed: &str, call: &str, query: &str) -> Files {
    let readme = include_str!("../templates/README.md")
        .replace("{{name}}", name)
        .replace("{{language}}", &language.to_string())
        .replace("{{files}}", listed)
        .replace("{{call}}", call)
        .replace("{{query}}", query);
    let mut ignored = include_str!("../templates/gitignore").to_owned();
    if matches!(language, Language::Js | Language::Ts) {
        ignored += "node_modules/\n";
    }
    vec![("README.md".to_owned(), readme), (".gitignore".to_owned(), ignored)]
}

/// Converts the name of a machine to a type name: `my-lock` becomes `MyLock`.
fn type_name(name: &str) -> String {
    let word = |word: &str| {
        let (first, rest) = word.split_at(1);
        first.to_uppercase() + rest
    };
    name.split('-').map(word).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_follow_the_rule() {
        for name in ["a", "stock", "my-lock", "lock2"] {
            check_name(name).unwrap();
        }
        let long = "x".repeat(41);
        let bad = [
            ("", "1 to 40"),
            (&long, "1 to 40"),
            ("Lock", "small letters"),
            ("2lock", "begins with a letter"),
            ("my_lock", "small letters"),
            ("../lock", "small letters"),
            ("lock-", "between"),
            ("my--lock", "between"),
            ("kv", "cluster"),
            ("machines", "cluster"),
            ("fn", "Rust keyword"),
        ];
        for (name, rule) in bad {
            let why = check_name(name).unwrap_err();
            assert!(why.contains(rule) && why.contains(&format!("\"{name}\"")), "{why}");
        }
    }

    #[test]
    fn every_placeholder_is_replaced() {
        let mut all = rust("my-lock", None);
        all.retain(|(path, _)| !path.starts_with("sdk/src"));
        all.extend(typescript("my-lock"));
        all.extend(
            [Language::C, Language::Zig, Language::Js].map(|l| plain(l, "my-lock")).concat(),
        );
        for (path, text) in all {
            assert!(!text.contains("{{"), "{path}: {text}");
            assert!(!text.contains("../counter"), "{path}: {text}");
        }
        assert_eq!(type_name("my-lock2"), "MyLock2");
    }
}
