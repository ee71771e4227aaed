//! Commands of the golden scripts that test the membership state machine (`testscripts/**`).
//!
//! ```text
//! init n1=h1:5001 n2=h2:5002     first members, ids from 1
//! add <name> <address> [id=N]    remove <id>    promote <id>    announce <id> <hex>
//! update <id> <address>          rename <id> <name>    add-learner <name> <address>
//! demote <id>
//! check add ...                  only checks the command
//! done                           reports that the leader has carried out the oldest effect
//! failed                         reports that the leader could not carry it out
//! stray                          reports the outcome of an effect that does not exist
//! raw <text>                     sends these bytes as a command
//! members                        prints the member list
//! learners                       prints the members that were added with add-learner
//! ```
//!
//! To run the scripts with another host, implement [`Backend`] and pass a [`Script`] with it to
//! `goldenscript::run`, together with the path of each file under
//! `statemachines/membership/testscripts`.

use std::error::Error as StdError;
use std::fmt::Write as _;

use goldenscript::{ArgumentConsumer, Context, Runner};
use pgraft_sdk::{Error, Outcome};

pub use pgraft_sdk::native::Backend;

use crate::{CONF_CHANGE, Command, ConfRequest, Genesis, Member, Query, Reply, Role, TOPIC};

type Output = Result<String, Box<dyn StdError>>;

/// Runs golden scripts.
pub struct Script<B> {
    backend: B,
    shown_effects: Vec<u64>,
}

impl<B: Backend> Script<B> {
    /// Creates a runner. The state machine in `backend` must not be initialised yet.
    pub fn new(backend: B) -> Script<B> {
        Script { backend, shown_effects: Vec::new() }
    }

    fn init(&mut self, args: &mut ArgumentConsumer<'_>) -> Output {
        let mut members = Vec::new();
        while let Some((name, address)) = args.next_key() {
            members.push(Member {
                id: members.len() as u64 + 1,
                name: name.to_owned(),
                address: address.to_owned(),
                role: Role::Voter,
                incarnation: 0,
            });
        }
        match self.backend.init(&Genesis { members }.encode()) {
            Ok(()) => Ok("created\n".to_owned()),
            Err(error) => Ok(show_rejection(&error)),
        }
    }

    fn apply(&mut self, command: &Command) -> Output {
        let outcome = self.backend.apply(0, &[command.encode()]).remove(0);
        let mut output = match outcome {
            Err(error) => show_rejection(&error),
            Ok(reply) => match Reply::decode(&reply)? {
                Reply::Added { id } => format!("added {id}\n"),
                Reply::Done => "done\n".to_owned(),
                Reply::Members(_) => return Err("a command was answered with the list".into()),
            },
        };
        self.print_events_and_effects(&mut output)?;
        Ok(output)
    }

    fn finish(&mut self, stray: bool, outcome: Outcome) -> Output {
        let oldest = self.backend.effects().first().map(|effect| effect.id);
        let id = if stray { 9999 } else { oldest.ok_or("no effect waits")? };
        let mut output = String::new();
        if let Err(error) = self.backend.effect_done(0, id, outcome) {
            output = show_rejection(&error);
        }
        self.print_events_and_effects(&mut output)?;
        Ok(output)
    }

    fn print_events_and_effects(&mut self, output: &mut String) -> Result<(), Box<dyn StdError>> {
        for (topic, payload) in self.backend.take_events() {
            assert_eq!(topic, TOPIC, "there is one topic");
            writeln!(output, "event {}", show_member(&Member::decode(&payload)?))?;
        }
        for effect in self.backend.effects() {
            if self.shown_effects.contains(&effect.id) {
                continue;
            }
            self.shown_effects.push(effect.id);
            assert_eq!(effect.kind, CONF_CHANGE, "there is one kind of effect");
            let request = ConfRequest::decode(&effect.payload)?;
            for (kind, id) in request.changes {
                writeln!(output, "effect {kind:?} {id}")?;
            }
        }
        Ok(())
    }

    fn members(&mut self, query: Query) -> Output {
        let answer = match self.backend.query(&query.encode()) {
            Ok(answer) => answer,
            Err(error) => return Ok(show_rejection(&error)),
        };
        let Reply::Members(members) = Reply::decode(&answer)? else {
            return Err("the reply is not a list of members".into());
        };
        Ok(members.iter().map(|member| show_member(member) + "\n").collect())
    }
}

impl<B: Backend> Runner for Script<B> {
    type Command = goldenscript::Command;

    fn run(&mut self, command: &goldenscript::Command, _context: &Context) -> Output {
        let mut args = command.consume_args();
        let output = match command.name.as_str() {
            "init" => self.init(&mut args)?,
            "members" => self.members(Query::Members)?,
            "learners" => self.members(Query::Learners)?,
            "done" => self.finish(false, Ok(Vec::new()))?,
            "failed" => self.finish(false, Err(Error::new(100, "not carried out")))?,
            "stray" => self.finish(true, Ok(Vec::new()))?,
            "check" => {
                let word = args.next_pos().ok_or("check what?")?;
                match self.backend.check(&parse(word, &mut args)?.encode()) {
                    Ok(()) => "would be accepted\n".to_owned(),
                    Err(error) => show_rejection(&error),
                }
            }
            "raw" => {
                let payload = args.next_pos().unwrap_or_default().as_bytes().to_vec();
                match self.backend.apply(0, &[payload]).remove(0) {
                    Ok(_) => "accepted\n".to_owned(),
                    Err(error) => show_rejection(&error),
                }
            }
            word => {
                let command = parse(word, &mut args)?;
                self.apply(&command)?
            }
        };
        args.reject_next()?;
        Ok(output)
    }
}

fn parse(word: &str, args: &mut ArgumentConsumer<'_>) -> Result<Command, Box<dyn StdError>> {
    let id = args.take_key("id").unwrap_or("0").parse()?;
    let mut next = || args.next_pos().ok_or(format!("{word} needs another argument"));
    Ok(match word {
        "add" => Command::Add { id, name: next()?.to_owned(), address: next()?.to_owned() },
        "remove" => Command::Remove { id: next()?.parse()? },
        "promote" => Command::Promote { id: next()?.parse()? },
        "demote" => Command::Demote { id: next()?.parse()? },
        "announce" => Command::Announce {
            id: next()?.parse()?,
            incarnation: u128::from_str_radix(next()?, 16)?,
        },
        "update" => Command::Update { id: next()?.parse()?, address: next()?.to_owned() },
        "add-learner" => {
            Command::AddLearner { name: next()?.to_owned(), address: next()?.to_owned() }
        }
        "rename" => Command::Rename { id: next()?.parse()?, name: next()?.to_owned() },
        _ => return Err(format!("unknown word {word}").into()),
    })
}

fn show_rejection(error: &Error) -> String {
    format!("rejected {} {}\n", error.code, error.message)
}

fn show_member(member: &Member) -> String {
    let Member { id, name, address, role, incarnation } = member;
    let known = match incarnation {
        0 => String::new(),
        incarnation => format!(" incarnation {incarnation:x}"),
    };
    format!("{id} {name} {address} {}{known}", role.name())
}
