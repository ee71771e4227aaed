//! The flags of `judge --model`, and the reader and the checker of each model.

use std::io::Read;

use clap::Parser as _;
use pgraft_judge::Rank;
use pgraft_transactions::check::{EVIDENCE, Findings, ORIGINS};
use pgraft_transactions::history::History;
use pgraft_transactions::invariants::{bank, counter, long_fork, mutex, set};
use pgraft_transactions::register::Registers;
use pgraft_transactions::{Model, jepsen};

use crate::demands::Demands;
use crate::evidence;
use crate::judgement::Judgement;

#[derive(clap::Parser, Clone, Default, PartialEq)]
pub(crate) struct Flags {
    #[command(flatten)]
    demands: Demands,
    /// The value with which a register begins [default: nil].
    #[arg(long, value_name = "INTEGER", allow_negative_numbers = true)]
    initial: Option<i64>,
    /// The money in the bank [default: that of the first read].
    #[arg(long, value_name = "INTEGER", allow_negative_numbers = true)]
    total_amount: Option<i64>,
    /// Allows the accounts of the bank to be overdrawn.
    #[arg(long)]
    allow_negative_balances: bool,
    /// Omits the checks "origins" and "evidence", which are stricter than Jepsen's checkers.
    #[arg(long)]
    lenient: bool,
}

impl Flags {
    /// As on a command line, each after a space.
    fn text(&self) -> String {
        let mut text = self.demands.flags();
        text.extend(self.initial.map(|it| format!(" --initial {it}")));
        text.extend(self.total_amount.map(|it| format!(" --total-amount {it}")));
        text.extend(self.allow_negative_balances.then_some(" --allow-negative-balances"));
        text.extend(self.lenient.then_some(" --lenient"));
        text
    }

    /// Refuses a flag that the model would ignore.
    pub(crate) fn validate(&self, model: Option<Model>) -> Result<Model, String> {
        for flag in self.text().split(' ').filter(|it| it.starts_with("--")) {
            let models: &[Model] = match flag {
                "--lenient" => continue,
                "--initial" => &[Model::CasRegister],
                "--total-amount" | "--allow-negative-balances" => &[Model::Bank],
                "--level" | "--order" => &[Model::ListAppend, Model::RwRegister],
                "--fresh-reads" => &[Model::ListAppend, Model::SetFull],
                _ => &[Model::ListAppend],
            };
            if model.is_none_or(|it| !models.contains(&it)) {
                let names = Vec::from_iter(models.iter().map(Model::to_string));
                return Err(format!("{flag} needs --model {}", names.join(" or ")));
            }
        }
        model.ok_or_else(|| format!("{} needs --model", self.text().trim()))
    }

    /// Judges a history, and passes the judgement to `finish`. Without flags, a history with a plan
    /// is judged by the demands of the plan.
    pub(crate) fn judge<T>(
        &self,
        model: Model,
        input: &mut dyn Read,
        finish: impl FnOnce(&Judgement<'_>) -> T,
    ) -> Result<T, String> {
        if model == Model::CasRegister {
            let registers = Registers::read(input, self.initial)?;
            let mut findings = Findings::of(vec![("linearizability", registers.check())]);
            match registers.has_evidence() {
                true if registers.lacks_values() => {
                    findings.require(false, "no operation has a field \"value\"")
                }
                true => {
                    findings.require(registers.reads_after_a_write(), "no read follows a write")
                }
                false => findings.require(false, "no read or no write has succeeded"),
            }
            let judgement = self.conclude(&registers.history, findings)?;
            return Ok(finish(&Judgement { words: Some(&|it| registers.show(it)), ..judgement }));
        }
        let history = &jepsen::read_as(input, model)?;
        let has_demands = *self != Flags { lenient: self.lenient, ..Flags::default() };
        let mut flags = match history.plan().filter(|_| !has_demands) {
            Some(plan) => {
                Flags::try_parse_from(format!("judge {}", plan.demands).split_whitespace())
                    .map_err(|_| {
                        format!("the demands {:?} are not known; give your own", plan.demands)
                    })?
            }
            None => self.clone(),
        };
        flags.lenient = self.lenient;
        let findings = match model {
            Model::Bank => bank::check(history, flags.total_amount, flags.allow_negative_balances),
            Model::Set | Model::SetFull => set::check(history, flags.demands.fresh_reads),
            Model::Counter => counter::check(history),
            Model::LongFork => long_fork::check(history)?,
            Model::Mutex => mutex::check(history),
            _ => flags.demands.check(history)?,
        };
        Ok(finish(&flags.conclude(history, findings)?))
    }

    fn conclude<'a>(
        &self,
        history: &'a History,
        mut findings: Findings,
    ) -> Result<Judgement<'a>, String> {
        // Jepsen also fails a set with a wrong element, and does not pass one that is never read.
        let omits = self.lenient && !matches!(history.model, Model::Set | Model::SetFull);
        findings.verdicts.retain(|it| !omits || ![ORIGINS, EVIDENCE].contains(&it.0));
        findings.verdicts.extend(evidence::check(history));
        let overall = findings.verdicts.iter().map(|it| it.1.rank).max().unwrap_or(Rank::Unknown);
        let needs_time = match history.model {
            Model::ListAppend | Model::RwRegister => self.demands.need_time(),
            Model::Bank | Model::LongFork => false,
            _ => true,
        };
        // A violation among concurrent operations is one in every order of time.
        let is_ambiguous = needs_time && overall != Rank::Fail && history.transactions.len() > 1;
        if let Some(line) = history.reading.without_invocation.filter(|_| is_ambiguous) {
            return Err(format!(
                "line {line}: the operations have no :invoke, but the verdict depends on when they \
                 began; record the invocations, or for transactions demand --level serializable"
            ));
        }
        Ok(Judgement { history, findings, overall, flags: self.text(), words: None })
    }
}
