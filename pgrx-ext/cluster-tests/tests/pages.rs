//! Runs the blocks of SQL in pages of docs/ with psql, and compares the output with the page.
//!
//! A block runs on server 1, or on the server in its first line, for example `-- server 2`. If a
//! block of text follows, it must contain the output. With `UPDATE_GOLDENFILES=1`, the test writes
//! the output into the page.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

use std::path::Path;

use pgraft_cluster_tests::{Cluster, Psql, until};
use pgraft_servers::page;

const NOTIFICATION: &str = "Asynchronous notification";

/// Three new servers with a session on each, as after `scripts/cluster --init`.
struct Servers {
    cluster: Cluster,
    sessions: Vec<Psql>,
}

impl Servers {
    fn start() -> Servers {
        let cluster = Cluster::start(3);
        let session = |server| Psql::start(&cluster.installation, server);
        let sessions = cluster.servers.iter().map(session).collect();
        Servers { cluster, sessions }
    }

    /// Runs a block. If `expected` contains a notification, waits until one arrives.
    fn run(&mut self, language: &str, block: &str, expected: &str) -> String {
        match language {
            "sql" => {
                let server = block.strip_prefix("-- server ").map_or("1", |rest| &rest[..1]);
                let session = &mut self.sessions[server.parse::<usize>().unwrap() - 1];
                if expected.contains(NOTIFICATION) {
                    return until("a notification arrives", || {
                        Some(session.run(block)).filter(|output| output.contains(NOTIFICATION))
                    });
                }
                session.run(block)
            }
            _ => {
                block.lines().for_each(|line| self.run_script(line));
                String::new()
            }
        }
    }

    /// Does on the servers of this test what scripts/cluster does on its own servers. scripts/demo
    /// tests scripts/cluster itself.
    fn run_script(&mut self, line: &str) {
        let words: Vec<&str> = line.split(' ').collect();
        let position = || words[2].parse::<usize>().unwrap() - 1;
        match words[..2] {
            ["scripts/cluster", "--init" | "--destroy"] => {}
            ["scripts/cluster", "--kill"] => self.cluster.servers[position()].kill(),
            ["scripts/cluster", "--start"] => {
                self.cluster.start_server(position());
                let mut sql = self.cluster.connect(position());
                until("the node answers", || sql.get("any").ok());
                let server = &self.cluster.servers[position()];
                self.sessions[position()] = Psql::start(&self.cluster.installation, server);
            }
            _ => panic!("this test cannot run {line}"),
        }
    }
}

/// Runs a page on new servers.
fn check(name: &str) {
    let mut servers = Servers::start();
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs").join(name);
    let page = std::fs::read_to_string(&path).unwrap();
    let actual = run(&page, |language, block, expected| servers.run(language, block, expected));
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        return std::fs::write(&path, &actual).unwrap();
    }
    for (actual, page) in actual.lines().zip(page.lines()) {
        assert_eq!(actual, page, "{name}: to accept the output, set UPDATE_GOLDENFILES=1");
    }
    assert_eq!(actual, page, "{name}");
}

/// Returns the page with the output of its blocks. `execute` gets the language of a block, its
/// lines, and the expected output.
fn run(page: &str, mut execute: impl FnMut(&str, &str, &str) -> String) -> String {
    let (mut actual, mut copied) = (String::new(), 0);
    for block in page::blocks(page).iter().filter(|it| matches!(&*it.language, "sql" | "sh")) {
        let output = execute(&block.language, &block.text, block.expected().unwrap_or_default());
        if let Some(expected) = &block.output {
            let output = with_number_of(&expected.text, "with PID ", output.trim_end());
            // The end of an unused lease of locks raises the revision, at any time.
            let output = with_number_of(&expected.text, r#""revision":"#, &output);
            actual.extend([&page[copied..expected.span.start], &output, "\n"]);
            copied = expected.span.end;
        } else {
            assert!(!output.contains("ERROR: "), "{}\n{output}", block.text);
        }
    }
    actual + &page[copied..]
}

/// Replaces a number in a notification, which differs each time, by that of the page.
fn with_number_of(page: &str, label: &str, output: &str) -> String {
    let (Some((before, after)), Some((_, shown))) =
        (output.split_once(label), page.split_once(label))
    else {
        return output.to_owned();
    };
    let number: String = shown.chars().take_while(char::is_ascii_digit).collect();
    format!("{before}{label}{number}{}", after.trim_start_matches(|c: char| c.is_ascii_digit()))
}

#[test]
fn the_tutorial_works_as_written() {
    check("TUTORIAL.md");
}

#[test]
fn the_statements_about_sql_functions_work() {
    check("SQL.md");
}

#[test]
fn the_statements_for_troubleshooting_work() {
    check("TROUBLESHOOTING.md");
}

#[test]
fn canary_another_output_is_found() {
    let page = "```sql\nSELECT 1;\n```\n\n```text\n1\n```\nend\n";
    let run_with = |output: &str| run(page, |_, _, _| output.to_owned());
    assert_eq!(run_with("1\n\n"), page);
    assert_eq!(run_with("2"), page.replace("\n1\n", "\n2\n"));
    assert_eq!(
        with_number_of("a with PID 4711.", "with PID ", "b with PID 1."),
        "b with PID 4711."
    );
}
