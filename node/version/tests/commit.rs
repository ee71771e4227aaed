//! Tests `scripts/parts/commit` with each form of the sources, and with a real program.

use std::process::Command;

/// Runs shell commands in a new git repository that contains the script, and returns their lines.
/// If these sources are an archive, the copy of the script loses the archive's commit.
fn in_repository(commands: &str) -> Vec<String> {
    const BEGIN: &str = r#"mkdir --parents scripts/parts; cp "$0/.gitattributes" .
        cp "$0/scripts/parts/commit" scripts/parts; echo one > file
        sed --in-place "s/^archived='[0-9a-f]*'/archived='\$Format:%H\$'/" scripts/parts/commit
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

#[test]
fn each_installed_program_has_the_commit_from_which_it_was_built() {
    let lines = in_repository(
        r#"cp "$0/scripts/install" scripts; mkdir --parents bin pg pgrx-ext/sql target/release
        cp "$0/scripts/parts/majors" scripts/parts; cp "$0/pgrx-ext/Cargo.toml" pgrx-ext
        touch pgrx-ext/pgraft.control pgrx-ext/sql/pgraft--1.sql target/release/libpgraft.so
        stand_in() { printf '#!/bin/bash\n%s\n' "$2" > "$1"; chmod +x "$1"; }
        stand_in scripts/setup true; stand_in scripts/parts/check-headers true
        stand_in bin/pg_config '[ $1 = --version ] && echo PostgreSQL 17.1 || echo pg'
        stand_in bin/cargo 'for word in pgraft "$@"; do [[ ${word#*=} != pgraft* ]] ||
            echo "pgraft-commit=unknown      ;$RANDOM$RANDOM" > target/release/${word#*=}
            done 2> /dev/null; eval "${MEANWHILE:-}"'
        PATH=$PWD/bin:$PATH
        show() { cut --characters=15-27 pg/pgraft pg/pgraft-check | xargs; }
        next() { git -c user.name=a -c user.email=a@b commit --quiet --allow-empty -m next; }
        scripts/parts/commit; scripts/install > /dev/null; next; scripts/parts/commit
        scripts/install --no-verifiers | grep --count 'from an earlier installation'
        next; scripts/install --no-build > /dev/null; show
        cargo build; scripts/install --no-build > /dev/null; show
        scripts/parts/commit; MEANWHILE='echo two > file' scripts/install > /dev/null; show
        warnings() { scripts/install --no-build "$@" 2>&1 > /dev/null | cut --characters=-80; }
        touch target/release/*; warnings; show; next; warnings
        rm target/release/pgraft-model; warnings"#,
    );
    let (first, second, third) = (&lines[0], &lines[1], &lines[5]);
    assert_eq!(lines[2..5], ["3", &format!("{second} {first}"), &format!("unknown {first}")]);
    assert_eq!(lines[6..8], [format!("{third}+ {third}+"), format!("{third}+ {third}+")]);
    assert!(lines[8].starts_with(&format!("warning: the library is from commit {third}+,")));
    assert!(lines[9].contains("pgraft-model is not built; add --no-verifiers"), "{lines:?}");
}
