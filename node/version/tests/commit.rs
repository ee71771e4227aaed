//! Tests `scripts/parts/commit` with each form of the sources, and with a real program.

use std::process::Command;

/// Runs shell commands in a new git repository that contains the script, and returns their lines.
fn in_repository(commands: &str) -> Vec<String> {
    const BEGIN: &str = r#"mkdir --parents scripts/parts; cp "$0/.gitattributes" .
        cp "$0/scripts/parts/commit" scripts/parts; echo one > file
        git init --quiet; git add .; git -c user.name=a -c user.email=a@b commit --quiet -m first"#;
    let folder = tempfile::tempdir().expect("there is room for a folder");
    let mut shell = Command::new("bash");
    shell.args(["-ec", &format!("{BEGIN}\n{commands}")]);
    shell.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    shell.arg(std::env::current_exe().expect("the test has a path"));
    shell.env_clear().envs(std::env::vars_os().filter(|(name, _)| name == "PATH"));
    let output = shell.current_dir(&folder).output().expect("bash runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect()
}

#[test]
fn checkouts_and_archives_know_their_commit() {
    let lines = in_repository(
        "git rev-parse HEAD; scripts/parts/commit
        git archive --prefix=archive/ HEAD | tar --extract; archive/scripts/parts/commit
        echo two > file; scripts/parts/commit
        mkdir copy; cp --recursive scripts copy; copy/scripts/parts/commit
        PGRAFT_COMMIT=0123456789abcdef copy/scripts/parts/commit
        PGRAFT_COMMIT=main scripts/parts/commit 2>&1 || echo refused",
    );
    let commit = &lines[0][..12];
    assert_eq!(lines[1..6], [commit, commit, &format!("{commit}+"), "unknown", "0123456789ab"]);
    assert!(lines[6].contains("PGRAFT_COMMIT is 'main'") && lines[7] == "refused", "{lines:?}");
}

#[test]
fn a_copy_of_a_program_shows_the_commit_that_was_written_into_it() {
    // The copy runs only this part.
    if pgraft_version::is_installed() && std::env::var_os("IS_COPY").is_some() {
        return println!("\nshown {}", pgraft_version::commit());
    }
    let lines = in_repository(
        r#"cp "$1" program; show() { IS_COPY=1 ./program --nocapture a_copy | grep ^shown; }; show
        PGRAFT_COMMIT=0123456789ab+ scripts/parts/commit program; show
        PGRAFT_COMMIT=abcdef0 scripts/parts/commit program; show
        scripts/parts/commit file 2>&1 || cat file"#,
    );
    assert_eq!(lines[..3], ["shown unknown", "shown 0123456789ab+", "shown abcdef0"]);
    assert_eq!(lines[3..], ["file is no program of pgraft", "one"]);
}
