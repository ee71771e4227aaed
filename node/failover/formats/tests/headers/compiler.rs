//! Lets the C compiler evaluate expressions with the headers of an installed PostgreSQL.

use std::fs;
use std::path::Path;
use std::process::Command;

/// The value that pgraft assumes for a C expression.
pub(crate) struct Assumption {
    pub(crate) expression: String,
    pub(crate) value: u64,
}

/// Describes each assumption that the headers contradict.
pub(crate) fn contradictions(pg_config: &Path, assumptions: &[Assumption]) -> Vec<String> {
    let prints = String::from_iter(
        assumptions.iter().map(|it| format!("printf(\"%ld\\n\", (long) ({}));\n", it.expression)),
    );
    let source = format!("{}int main(void) {{\n{prints}}}\n", include_str!("prelude.h"));

    // PostgreSQL's headers include those of OpenSSL, which need not be installed. Empty files
    // stand in for them, and prelude.h declares all that is needed.
    let empty_headers = tempfile::tempdir().expect("a temporary folder");
    let openssl = empty_headers.path().join("openssl");
    fs::create_dir(&openssl).expect("the folder is writable");
    for name in ["ssl.h", "err.h"] {
        fs::write(openssl.join(name), "").expect("the folder is writable");
    }
    let mut cc = Command::new("cc");
    cc.args(["-D_GNU_SOURCE", "-I"]).arg(empty_headers.path());
    cc.args(["-I", output(Command::new(pg_config).arg("--includedir-server")).trim()]);

    let printed = compile_and_run(cc, "main.c", &source);
    assert_eq!(printed.lines().count(), assumptions.len());
    std::iter::zip(assumptions, printed.lines())
        .filter(|(assumed, actual)| assumed.value.to_string() != *actual)
        .map(|(assumed, actual)| {
            format!("{} is {actual}, not {}", assumed.expression, assumed.value)
        })
        .collect()
}

/// Returns the output of a program that consists of one file.
pub(crate) fn compile_and_run(mut compiler: Command, file_name: &str, source: &str) -> String {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a temporary folder");
    let [file, program] = [file_name, "program"].map(|name| folder.path().join(name));
    fs::write(&file, source).expect("the folder is writable");
    output(compiler.arg(file).arg("-o").arg(&program));
    output(&mut Command::new(program))
}

fn output(command: &mut Command) -> String {
    let result = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(result.status.success(), "{command:?}: {}", String::from_utf8_lossy(&result.stderr));
    String::from_utf8_lossy(&result.stdout).into_owned()
}
