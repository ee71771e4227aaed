//! The list of the commands in `pgraft failover --help`. clap has no groups for commands.

/// The commands in neither list are planned changes.
const LOSING: [&str; 4] = ["restore", "force", "take-over", "abandon"];
const DAILY: [&str; 5] = ["status", "history", "switch", "restart", "replay"];

pub(crate) fn with_groups(command: clap::Command) -> clap::Command {
    let list = |belongs: fn(&str) -> bool| {
        let members = command.get_subcommands().filter(|it| belongs(it.get_name()));
        String::from_iter(members.map(|it| {
            format!("  {:11}{}\n", it.get_name(), it.get_about().cloned().unwrap_or_default())
        }))
    };
    let (daily, losing) = (list(|it| DAILY.contains(&it)), list(|it| LOSING.contains(&it)));
    let planned = list(|it| !DAILY.contains(&it) && !LOSING.contains(&it));
    command.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\nCommands for daily work:\n{daily}\n\
         Commands for planned changes:\n{planned}\n\
         Commands that can lose commits, like `upgrade --undo`:\n{losing}\nOptions:\n{{options}}"
    ))
}
