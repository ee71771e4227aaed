//! Writes the page about the flags of etcd from their table, and compares it with the manual.

use std::fmt::Write as _;

use super::flags::{FLAGS, Meaning};

fn page() -> String {
    let mut parts = [
        ("Obeyed", "effect", String::new(), 0),
        ("Ignored", "why this is harmless", String::new(), 0),
        ("Refused", "the node does not start, and says", String::new(), 0),
    ];
    for (names, meaning) in FLAGS {
        let (part, text) = match *meaning {
            Meaning::Setting(own) | Meaning::Switch(own) => {
                (0, format!("[setting](../INSTALL.md#settings) `{}`", own[2..].replace('-', "_")))
            }
            Meaning::Obeyed(text) => (0, text.to_owned()),
            Meaning::Harmless(text) => (1, text.to_owned()),
            Meaning::Only(values, text) => (2, format!("unless it is `{}`: {text}", values[0])),
            Meaning::Refused(text) => (2, text.to_owned()),
        };
        let flags: Vec<String> = names.split(' ').map(|name| format!("`--{name}`")).collect();
        writeln!(parts[part].2, "| {} | {text} |", flags.join(", ")).unwrap();
        parts[part].3 += flags.len();
    }
    let mut page = "<!-- Generated from node/src/cli/etcd/flags.rs. -->\n\n# The flags of etcd\n\n\
        This is what [`pgraft etcd`](../ETCD.md#run-it-in-place-of-etcd) does with the flags of \
        etcd 3.4 to 3.6. It also accepts\nthe prefix `experimental-`.\n"
        .to_owned();
    for (title, column, rows, count) in parts {
        write!(page, "\n## {title}\n\n| {count} flags | {column} |\n| --- | --- |\n{rows}")
            .unwrap();
    }
    page
}

#[test]
fn the_page_describes_the_present_flags() {
    crate::reference::assert_stored("ETCD_FLAGS.md", &page());
}
