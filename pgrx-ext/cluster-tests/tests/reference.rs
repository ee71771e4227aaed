//! Writes the pages in docs/reference from the catalog of a server, and compares them with the
//! committed ones. `UPDATE_GOLDENFILES=1` replaces the committed pages.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;

use pgraft_cluster_tests::{Cluster, Sql};
use pgraft_tidy::{Tree, with_placeholders};

const SCRIPTS: [&str; 4] = [
    include_str!("../../sql/pgraft--none--1.1.sql"),
    include_str!("../../sql/pgraft--1.1--1.2.sql"),
    include_str!("../../sql/pgraft--1.2--1.3.sql"),
    include_str!("../../sql/pgraft--1.3--1.4.sql"),
];
const UPDATE: &str = "UPDATE_GOLDENFILES=1 cargo test -p pgraft-cluster-tests --test reference";

/// Objects of the extension in a catalog.
const OBJECTS: &str = "FROM pg_depend d JOIN pg_extension e ON d.refobjid = e.oid AND
    d.refclassid = 'pg_extension'::regclass AND d.deptype = 'e' AND e.extname = 'pgraft'";

#[test]
fn the_reference_describes_all_objects_and_settings() {
    let cluster = Cluster::start(1);
    let mut sql = cluster.connect(0);
    let pages = [
        ("FUNCTIONS.md", functions(&mut sql)),
        ("VIEWS.md", views(&mut sql)),
        ("SETTINGS.md", settings(&mut sql)),
        ("ERRORS.md", errors(&mut sql)),
    ];
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference");
    for (name, page) in pages {
        let path = folder.join(name);
        if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
            std::fs::write(&path, &page).unwrap();
        }
        let committed = std::fs::read_to_string(&path).unwrap_or_default();
        let different = page.lines().zip(committed.lines()).find(|(new, old)| new != old);
        assert_eq!(different, None, "{name}, new and old line; run {UPDATE}");
        assert_eq!(page.len(), committed.len(), "{name} ends differently; run {UPDATE}");
    }
}

/// The first lines of a page.
fn page_header(title: &str, about: &str) -> String {
    format!(
        "# {title}\n\n{about}\n\nA test writes this page. To change it, change the source code, \
         and run\n`{UPDATE}`.\n"
    )
}

/// A description as a sentence.
fn sentence(description: &str) -> String {
    let mut rest = description.trim_end_matches('.').chars();
    rest.next()
        .map(|first| format!("{}{}.", first.to_uppercase(), rest.as_str()))
        .unwrap_or_default()
}

fn functions(sql: &mut Sql) -> String {
    let mut page = page_header(
        "Functions",
        "This page lists all SQL functions. [SQL.md](../SQL.md) explains the important ones.\n\n\
         If no roles are named, every role may call the function. Functions for keys, leases, \
         locks\nand watches then check whether the role may use these keys.",
    );
    // The script has a numbered comment before each group of functions. Other comments are removed,
    // because they would end the group.
    let is_kept = |line: &&str| {
        let comment = line.strip_prefix("-- ");
        comment.is_none_or(|text| text.starts_with(|c: char| c.is_ascii_digit()))
    };
    let new_parts = SCRIPTS.map(|script| script.split("\n-- Changed functions").next().unwrap());
    let script = new_parts
        .iter()
        .flat_map(|part| part.lines())
        .filter(is_kept)
        .collect::<Vec<&str>>()
        .join("\n");
    let groups = script.split("\n-- ").filter_map(|comment| {
        let (title, text) = comment.split_once('\n')?;
        let (number, title) = title.split_once(". ")?;
        number.parse::<u32>().ok().map(|_| (title.trim_end_matches('.'), text))
    });
    // A later script can continue a group of an earlier one.
    let mut sections = Vec::<(&str, Vec<&str>)>::new();
    for (title, text) in groups {
        let created = text.lines().filter(|it| it.starts_with("CREATE "));
        let names = created.filter_map(|it| it.split_once(" FUNCTION ")?.1.split('(').next());
        let mut names = Vec::from_iter(names);
        names.dedup();
        match sections.iter_mut().find(|(known, _)| *known == title) {
            Some((_, known)) => known.extend(names),
            None => sections.push((title, names)),
        }
    }
    // The script creates this function before its first group.
    sections.push(("The installation", vec!["pgraft_assert_preloaded"]));
    for (title, names) in sections.into_iter().filter(|(_, names)| !names.is_empty()) {
        write!(page, "\n## {title}\n").unwrap();
        for name in names {
            write!(page, "\n### {name}\n").unwrap();
            for row in overloads(sql, name) {
                page += &row;
            }
        }
    }
    let all = format!(
        "SELECT p.proname::text
         {OBJECTS} JOIN pg_proc p ON d.classid = 'pg_proc'::regclass AND p.oid = d.objid"
    );
    for row in sql.rows(&all).unwrap() {
        let name: &str = row.get(0);
        assert!(page.contains(&format!("\n### {name}\n")), "no group has the function {name}");
    }
    page
}

/// Describes all functions with the same name.
fn overloads(sql: &mut Sql, name: &str) -> Vec<String> {
    let statement = format!(
        "SELECT pg_get_function_arguments(p.oid), pg_get_function_result(p.oid),
            obj_description(p.oid, 'pg_proc'), has_function_privilege('public', p.oid, 'EXECUTE'),
            (SELECT string_agg(format('`%s`', role), ' and ' ORDER BY role::text)
             FROM (SELECT grantee::regrole AS role FROM aclexplode(proacl)
                   WHERE grantee NOT IN (0, proowner)) granted)
         {OBJECTS} JOIN pg_proc p ON d.classid = 'pg_proc'::regclass AND p.oid = d.objid
         WHERE p.proname = '{name}' ORDER BY p.oid"
    );
    let rows = sql.rows(&statement).unwrap();
    assert!(!rows.is_empty(), "{name} is not a function of the extension");
    let describe = |row: &postgres::Row| {
        let arguments = row.get::<_, String>(0).replace("::text", "").replace("::jsonb", "");
        let result: String = row.get(1);
        let result = match result.strip_prefix("TABLE(").and_then(|rest| rest.strip_suffix(')')) {
            Some(columns) => format!("rows with the columns `{columns}`"),
            None => format!("`{result}`"),
        };
        let description = sentence(&row.get::<_, String>(2));
        let roles = match (row.get::<_, bool>(3), row.get::<_, Option<String>>(4)) {
            (true, _) => String::new(),
            (false, Some(roles)) => format!(" Only members of {roles} may call it."),
            (false, None) => " Only superusers may call it.".to_owned(),
        };
        format!("\n`{name}({arguments})` returns {result}\n\n{description}{roles}\n")
    };
    rows.iter().map(describe).collect()
}

fn views(sql: &mut Sql) -> String {
    let mut page = page_header(
        "Views and tables",
        "This page lists all views, and the table `pgraft.kv`. To read a view, a role needs the \
         privileges\nfor the functions that the view calls.",
    );
    let statement = format!(
        "SELECT c.oid::regclass::text, obj_description(c.oid, 'pg_class'),
            (SELECT string_agg(format('| `%s` | `%s` |%s', attname, atttypid::regtype,
                ' ' || col_description(c.oid, attnum) || ' |'), E'\\n' ORDER BY attnum)
             FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0), c.relkind = 'f'
         {OBJECTS} JOIN pg_class c ON d.classid = 'pg_class'::regclass AND c.oid = d.objid
         ORDER BY c.relkind, c.oid::regclass::text COLLATE \"C\""
    );
    for row in sql.rows(&statement).unwrap() {
        let (name, columns): (String, String) = (row.get(0), row.get(2));
        let head = match row.get(3) {
            true => "| column | type | meaning |\n| --- | --- | --- |",
            false => "| column | type |\n| --- | --- |",
        };
        let description = sentence(&row.get::<_, String>(1));
        write!(page, "\n## {name}\n\n{description}\n\n{head}\n{columns}\n").unwrap();
    }
    page
}

fn settings(sql: &mut Sql) -> String {
    let mut page = page_header(
        "All settings",
        "This page lists all settings in `postgresql.conf`. \
         [INSTALL.md](../INSTALL.md#settings) explains the\nimportant ones.",
    );
    page += "\n| setting | default | allowed | changes with | meaning |\n";
    page += "| --- | --- | --- | --- | --- |\n";
    let statement = "SELECT format('| `%s` | %s | %s | %s | %s |', name,
            CASE boot_val WHEN '' THEN 'none' ELSE concat_ws(' ', '`' || boot_val || '`', unit) END,
            coalesce(array_to_string(enumvals, ', '), min_val || ' to ' || max_val,
                CASE vartype WHEN 'bool' THEN 'on, off' ELSE 'text' END),
            CASE context
                WHEN 'postmaster' THEN 'restart' WHEN 'sighup' THEN 'reload' ELSE '`SET`' END,
            concat_ws(' ', short_desc, nullif(extra_desc, '')))
        FROM pg_settings WHERE name LIKE 'pgraft.%' ORDER BY name COLLATE \"C\"";
    for row in sql.rows(statement).unwrap() {
        page += row.get(0);
        page += "\n";
    }
    page
}

fn errors(sql: &mut Sql) -> String {
    let mut page = page_header(
        "Error codes",
        "This page lists the error codes (SQLSTATE) of all SQL functions, with examples of their \
         messages.\n`...` stands for a part that differs. [SQL.md](../SQL.md#errors) says what a \
         program can do\nafter an error, and [TROUBLESHOOTING.md](../TROUBLESHOOTING.md) what an \
         administrator can do.",
    );
    page += "\n| code | condition in PL/pgSQL | messages |\n| --- | --- | --- |\n";
    let mut rows = BTreeSet::new();
    for (condition, messages) in messages() {
        let raise = format!("RAISE EXCEPTION 'any' USING ERRCODE = '{condition}'");
        let code = sql.refused(&format!("DO $$ BEGIN {raise}; END $$")).code;
        let messages: Vec<String> = messages.iter().map(|text| format!("`{text}`")).collect();
        rows.insert(format!("| `{code}` | `{condition}` | {} |\n", messages.join("<br>")));
    }
    page.extend(rows);
    page
}

/// The messages in the source code by condition.
fn messages() -> BTreeMap<String, BTreeSet<String>> {
    const CODE: &str = "PgSqlErrorCode::ERRCODE_";
    let (tree, mut found) = (Tree::read(), BTreeMap::<String, BTreeSet<String>>::new());
    let texts = |folder| {
        let files = tree.files.iter().filter(move |file| file.path.starts_with(folder));
        files.map(|file| with_placeholders(&file.text))
    };
    let mut add = |code: &str, text: &str| {
        let condition = code.trim_start_matches("T_R_").to_lowercase();
        // These codes, and messages that begin with "pgraft:", are only in the log.
        if !["warning", "successful_completion", "config_file_error"].contains(&&*condition) {
            let message = literal(text).filter(|message| !message.starts_with("pgraft: "));
            found.entry(condition).or_default().extend(message);
        }
    };
    let mut codes = String::new();
    for text in texts("pgrx-ext/src/") {
        text.split(CODE).skip(1).map(word).for_each(|(code, rest)| add(code, rest));
        let invalid = text.split("SqlError::invalid(").skip(1);
        invalid.for_each(|rest| add("INVALID_PARAMETER_VALUE", rest));
        // The match that gives each kind of failure of the node a code.
        codes += text.split("match kind {").nth(1).unwrap_or_default();
    }
    for text in texts("node/core/src/") {
        for (kind, rest) in text.split("Failure::new(FailureKind::").skip(1).map(word) {
            let arm = codes.split(&format!("FailureKind::{kind}")).nth(1).unwrap_or_default();
            let code = arm.split("=> ").nth(1).unwrap().strip_prefix(CODE);
            add(code.map_or("STATEMENT_COMPLETION_UNKNOWN", |code| word(code).0), rest);
        }
    }
    found
}

/// Splits a text after its first name.
fn word(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap())
}

/// The text in quotation marks at the beginning of the next argument, if there is one.
fn literal(rest: &str) -> Option<String> {
    let rest = rest.trim_start_matches(|c: char| c == ',' || c.is_whitespace());
    // The argument can also be the next field of a struct.
    let rest = rest.trim_start_matches("message: ");
    let rest = rest.trim_start_matches("format!(").trim_start().strip_prefix('"')?;
    let ends = rest.match_indices('"').map(|(at, _)| at);
    let end = ends.into_iter().find(|at| rest[at + 1..].starts_with([',', ')', '\n']))?;
    Some(rest[..end].to_owned())
}
