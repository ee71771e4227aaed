//! `pgraft config`: the settings of PostgreSQL for the whole cluster.

mod patroni;
mod text;

use std::io::{IsTerminal, Read};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use pgraft_run_types::config::{
    self, AUTH_FILES, AcceptedSettings, Changes, Comparison, ConfigRequest, Difference,
    HistoryEntry,
};
use pgraft_run_types::control::Request::Config;
use serde_json::json;

use crate::failover::{JOB_TIME, OLDER_RUN, carry_out, data};
use crate::serve::file::decode;
use crate::{Connection, Error};

const FILE_BYTES_MAX: u64 = 4 << 20;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show the settings of the cluster. This needs no majority.
    Show {
        /// Print only the value of this setting, or the rules in `pg_hba` or `pg_ident`.
        name: Option<String>,
        /// Show what differs between the servers, whatever its source, and pending restarts.
        /// With a name, show each server's value, also if all agree.
        #[arg(long)]
        diff: bool,
    },
    /// Change settings. One standby tries them first, and restarts if they need it.
    Set {
        /// The value is taken as it is, without quotes or escapes.
        #[arg(value_name = "NAME=VALUE", value_parser = pair)]
        #[arg(required_unless_present_any = ["hba", "ident"])]
        values: Vec<(String, String)>,
        /// Give all servers this file as their `pg_hba.conf`.
        #[arg(long, value_name = "FILE")]
        hba: Option<PathBuf>,
        /// Give all servers this file as their `pg_ident.conf`.
        #[arg(long, value_name = "FILE")]
        ident: Option<PathBuf>,
    },
    /// Remove settings, so that each server uses its own value.
    Reset {
        /// Names of settings, `pg_hba` or `pg_ident`.
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Change the settings in the program that `$VISUAL` or `$EDITOR` names.
    Edit {
        /// Edit these rules instead.
        #[arg(value_parser = AUTH_FILES)]
        rules: Option<String>,
    },
    /// List the last 100 versions. This needs no majority.
    History,
    /// Make a new version with the settings of an earlier one.
    Rollback {
        /// The default is the last accepted version before the present one. 0 has no settings.
        #[arg(value_name = "VERSION")]
        to: Option<u64>,
    },
    /// Take over the parameters in Patroni's dynamic configuration.
    Import {
        /// patroni.dynamic.json, or the output of `patronictl show-config`; - is the standard
        /// input.
        file: PathBuf,
        /// Also take over `pg_hba` and `pg_ident`.
        #[arg(long)]
        rules: bool,
    },
}

fn pair(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("write it as NAME=VALUE, without spaces")?;
    let value = if name.ends_with(' ') { value.trim_start() } else { value };
    Ok((name.trim().to_lowercase(), value.to_owned()))
}

pub(super) fn run(connection: &Connection, command: Command) -> Result<(), Error> {
    match command {
        Command::Show { name, diff: false } => return show(connection, name),
        Command::Show { name: Some(name), diff: true } => return compare(connection, &name),
        Command::Show { name: None, diff: true } => {
            let all: Vec<Difference> = data(connection, &Config(ConfigRequest::Differences))?;
            connection.print(&json!(all), &text::differences(&all));
        }
        Command::History => {
            let all: Vec<HistoryEntry> = data(connection, &Config(ConfigRequest::History))?;
            connection.print(&json!(all), &text::history(&all));
        }
        Command::Set { mut values, hba, ident } => {
            for (name, file) in AUTH_FILES.into_iter().zip([hba, ident]) {
                values.extend(file.map(|it| read(&it)).transpose()?.map(|it| (name.into(), it)));
            }
            let mut changes = Changes::new();
            for (name, value) in values {
                if changes.insert(name.clone(), Some(value)).is_some() {
                    eprintln!("{name} is given twice; the last value counts");
                }
            }
            change(connection, changes, None, false)?;
        }
        Command::Reset { names } => {
            change(connection, names.into_iter().map(|name| (name, None)).collect(), None, false)?;
        }
        Command::Edit { rules } => edit(connection, rules)?,
        Command::Rollback { to } => {
            propose(connection, ConfigRequest::Rollback { to, author: author() })?
        }
        Command::Import { file, rules } => {
            let found = patroni::read(&read(&file)?, rules).map_err(at(&file))?;
            if !found.ignored.is_empty() {
                eprintln!("not taken over: {}", found.ignored.join(", "));
            }
            change(connection, found.changes, None, true)?;
        }
    }
    Ok(())
}

fn at<E: std::fmt::Display>(file: &Path) -> impl Fn(E) -> Error {
    move |why| Error::Other(format!("{}: {why}", file.display()))
}

fn read(file: &Path) -> Result<String, Error> {
    let source: Box<dyn Read> = match file == "-" {
        true => Box::new(std::io::stdin()),
        false => Box::new(std::fs::File::open(file).map_err(at(file))?),
    };
    let mut bytes = Vec::new();
    if source.take(FILE_BYTES_MAX).read_to_end(&mut bytes).map_err(at(file))? as u64
        == FILE_BYTES_MAX
    {
        return Err(at(file)("it has more than 4 MiB; name a configuration file"));
    }
    decode(&bytes).ok_or_else(|| at(file)("it is not UTF-8; save it in that encoding"))
}

fn author() -> String {
    let user = ["SUDO_USER", "USER", "LOGNAME"].iter().find_map(|it| std::env::var(it).ok());
    user.unwrap_or_else(|| "pgraft config".to_owned())
}

fn change(
    to: &Connection,
    changes: Changes,
    base: Option<u64>,
    is_import: bool,
) -> Result<(), Error> {
    propose(to, ConfigRequest::Change { changes, base, is_import, author: author() })
}

fn propose(connection: &Connection, request: ConfigRequest) -> Result<(), Error> {
    if !connection.json && std::io::stderr().is_terminal() {
        eprintln!("checking the settings, and trying them on one server");
    }
    carry_out(connection, &Config(request), JOB_TIME)
}

fn show(connection: &Connection, name: Option<String>) -> Result<(), Error> {
    let accepted: AcceptedSettings = data(connection, &Config(ConfigRequest::Show))?;
    match name.map(|name| (accepted.settings.get(&name.to_lowercase()), name)) {
        None => connection.print(&json!(accepted), text::accepted(&accepted).trim_end()),
        Some((Some(it), _)) => connection.print(&json!(it), it.strip_suffix('\n').unwrap_or(it)),
        Some((None, name)) => {
            return Err(Error::Other(format!(
                "the cluster has no value for {name:?}; each server uses its own"
            )));
        }
    }
    Ok(())
}

/// The JSON is an empty list only if all servers have answered and agree, so that scripts can test
/// for it.
fn compare(connection: &Connection, name: &str) -> Result<(), Error> {
    let (values, mut all) = match data(connection, &Config(ConfigRequest::Values(name.to_owned())))
    {
        Ok(Comparison { values, differences }) => (Some(values), differences),
        Err(Error::Other(why)) if why == OLDER_RUN => {
            (None, data(connection, &Config(ConfigRequest::Differences))?)
        }
        Err(other) => return Err(other),
    };
    let text = text::comparison(name, values.as_deref(), &all);
    // These two rows exist only while a server has a problem.
    let is_known = ["version", config::RESTART].contains(&name)
        || all.iter().any(|it| it.name.eq_ignore_ascii_case(name));
    if !is_known && values.is_some_and(|it| it.is_empty()) {
        return Err(Error::Other(text));
    }
    all.retain(|it| it.name.eq_ignore_ascii_case(name) || text::is_trouble(it));
    connection.print(&json!(all), &text);
    Ok(())
}

fn edit(connection: &Connection, rules: Option<String>) -> Result<(), Error> {
    let accepted: AcceptedSettings = data(connection, &Config(ConfigRequest::Show))?;
    let before = match &rules {
        Some(name) => accepted.settings.get(name).cloned().unwrap_or_default(),
        None => text::accepted(&accepted),
    };
    let file = tempfile::Builder::new().prefix("pgraft-").suffix(".conf").tempfile();
    let mut file = file.map_err(at(&std::env::temp_dir()))?.into_temp_path();
    std::fs::write(&file, &before).map_err(at(&file))?;
    let mut editor = std::process::Command::new("/bin/sh");
    editor.args(["-c", r#"eval "${VISUAL:-${EDITOR:-vi}}" '"$1"'"#, "sh"]).arg(&file);
    if !editor.status().map_err(at(&file))?.success() {
        return Err(Error::Other(
            "the editor has failed, so nothing was changed; see $EDITOR".into(),
        ));
    }
    let changes = read(&file).and_then(|after| match rules {
        _ if after == before => Ok(Changes::new()),
        Some(name) => Ok([(name, Some(after))].into()),
        None => {
            let comments = after.lines().filter(|line| line.trim_start().starts_with('#'));
            for line in comments.filter(|line| !before.contains(line)) {
                eprintln!("a version has no comments, so this line is left out: {line}");
            }
            let [old, new] = [before, after].map(|it| config::parse(&it).map_err(Error::Other));
            Ok(config::changes(&old?, &new?))
        }
    });
    changes.and_then(|it| change(connection, it, Some(accepted.version), false)).map_err(|why| {
        file.disable_cleanup(true);
        Error::Other(format!("{why}\nYour text is in {}", file.display()))
    })
}
