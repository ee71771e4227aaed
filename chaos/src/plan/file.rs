//! Reads and writes plans as JSON, so that a run can be replayed or reduced later.

use serde::{Deserialize, Serialize};

use super::{Fault, Plan, Target};

/// Everything that is needed to repeat a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RunCase {
    /// Name of the scenario; it gives the nodes, the workloads and the settings.
    pub scenario: String,
    /// The seed of everything random that is not in the plan.
    pub seed: u64,
    /// The faults. A reduced plan differs from the one that the seed gives.
    pub plan: Plan,
}

/// Why a plan cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    /// The text is not JSON or not a plan. The source error names the line and the key.
    #[error("this is not a plan of this version of pgraft-chaos: {0}")]
    Json(#[from] serde_json::Error),
    /// A fault of the plan is invalid.
    #[error("fault {number} of the plan ({says}): {why}")]
    Step {
        /// Position in the plan, from 0.
        number: usize,
        /// The fault as text.
        says: String,
        /// The reason, with the value and the limit.
        why: String,
    },
    /// The plan as a whole is invalid.
    #[error("the plan has {0}")]
    Plan(&'static str),
}

impl RunCase {
    /// The case as indented JSON with a newline at the end.
    pub fn to_json(&self) -> String {
        pretty(self)
    }

    /// Reads a case from JSON.
    ///
    /// # Errors
    /// If the text is not a case, or its plan is invalid ([`Plan::check`]).
    pub fn from_json(text: &str) -> Result<RunCase, PlanError> {
        let case: RunCase = serde_json::from_str(text)?;
        case.plan.check()?;
        Ok(case)
    }
}

impl Plan {
    /// The plan as indented JSON with a newline at the end.
    pub fn to_json(&self) -> String {
        pretty(self)
    }

    /// Checks that the plan can be carried out. [`super::budget`] checks whether Raft can guarantee
    /// safety under it.
    ///
    /// # Errors
    /// The first invalid fault, with the value and the limit.
    pub fn check(&self) -> Result<(), PlanError> {
        if self.clients == 0 {
            return Err(PlanError::Plan("no clients"));
        }
        if !self.steps.is_sorted_by_key(|step| step.at_ms) {
            return Err(PlanError::Plan("faults that are not in the order of their beginning"));
        }
        for (number, step) in self.steps.iter().enumerate() {
            let late = (step.at_ms > self.safety_ms)
                .then(|| format!("it begins after the safety phase of {} ms", self.safety_ms));
            if let Some(why) = late.or_else(|| invalid_values(&step.fault)) {
                return Err(PlanError::Step { number, says: step.fault.to_string(), why });
            }
        }
        Ok(())
    }
}

fn pretty(value: &impl Serialize) -> String {
    let mut text = serde_json::to_string_pretty(value).expect("plain data is always JSON");
    text.push('\n');
    text
}

/// Why a fault is invalid, whatever else is in the plan.
fn invalid_values(fault: &Fault) -> Option<String> {
    let permille = |name: &str, share: u32| {
        (share > 1000).then(|| format!("{name} is {share} per mille, at most 1000 are allowed"))
    };
    let invalid_place = |place: u64| (place == 0).then(|| "places are counted from 1".to_owned());
    let wrong = match fault {
        Fault::Cut { pairs, .. } => pairs.iter().find_map(|(from, to)| {
            let same = (from == to).then(|| format!("node {from} is cut off from itself"));
            invalid_place(*from.min(to)).or(same)
        }),
        Fault::Noise { lose, duplicate, reorder, corrupt } => permille("lose", *lose)
            .or(permille("duplicate", *duplicate))
            .or(permille("reorder", *reorder))
            .or(permille("corrupt", *corrupt)),
        Fault::SlowLink { from, to, .. } => invalid_place(*from.min(to)),
        Fault::BitFlip { byte_permille, bit, .. } => permille("byte_permille", *byte_permille)
            .or_else(|| (*bit > 7).then(|| format!("bit is {bit}, a byte has bits 0 to 7"))),
        Fault::ClockSkew { permille: share, .. } => (share.unsigned_abs() >= 1000)
            .then(|| format!("permille is {share}, more than -1000 and less than 1000 is allowed")),
        _ => None,
    };
    wrong.or_else(|| match fault.target() {
        Some(Target::Node(place)) => invalid_place(place),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::super::Step;
    use super::*;

    fn plan_of(fault: Fault) -> Plan {
        let steps = vec![Step { at_ms: 10, for_ms: 20, fault }];
        Plan { steps, operations: 5, clients: 2, safety_ms: 1000 }
    }

    fn case_of(fault: Fault) -> RunCase {
        RunCase { scenario: "partitions".to_owned(), seed: u64::MAX, plan: plan_of(fault) }
    }

    #[test]
    fn json_round_trip() {
        let pairs = vec![(1, 2), (2, 1)];
        let case = case_of(Fault::Cut { shape: "partition".to_owned(), pairs });
        assert_eq!(RunCase::from_json(&case.to_json()).unwrap(), case);
    }

    #[test]
    fn the_file_format_is_stable() {
        let text = r#"{"scenario": "crashes", "seed": 7, "plan": {"clients": 1, "operations": 9,
            "safety_ms": 500, "steps": [
                {"at_ms": 1, "for_ms": 2, "fault": {"crash": {"target": "leader", "power": true}}},
                {"at_ms": 3, "for_ms": 0, "fault": {"clock_jump":
                    {"target": {"node": 2}, "ms": -5}}},
                {"at_ms": 4, "for_ms": 0, "fault": "add_node"}]}}"#;
        let case = RunCase::from_json(text).unwrap();
        assert_eq!(case.plan.steps[1].fault.to_string(), "clock of node 2 jumps -5 ms");
        assert_eq!(case.plan.steps[2].fault, Fault::AddNode);
    }

    #[test]
    fn errors_name_line_key_and_value() {
        let error_of = |text: &str| RunCase::from_json(text).unwrap_err().to_string();
        let json = case_of(Fault::AddNode).to_json();
        let unknown = error_of(&json.replace("\"at_ms\"", "\"when\""));
        assert!(
            unknown.contains("unknown field `when`") && unknown.contains("line 7"),
            "{unknown}"
        );
        let fault = error_of(&json.replace("add_node", "add_nodes"));
        assert!(fault.contains("unknown variant `add_nodes`"), "{fault}");
        assert!(error_of("{").contains("EOF"), "{}", error_of("{"));
        assert_eq!(
            error_of(&json.replace("\"clients\": 2", "\"clients\": 0")),
            "the plan has no clients"
        );
    }

    #[test]
    fn canary_invalid_plans_are_refused() {
        let target = Target::Leader;
        let wrong = [
            (
                Fault::Noise { lose: 0, duplicate: 1001, reorder: 0, corrupt: 0 },
                "duplicate is 1001",
            ),
            (Fault::Crash { target: Target::Node(0), power: false }, "counted from 1"),
            (Fault::SlowLink { from: 0, to: 1, ms: 1 }, "counted from 1"),
            (Fault::Cut { shape: String::new(), pairs: vec![(2, 2)] }, "cut off from itself"),
            (Fault::BitFlip { target, state: true, byte_permille: 0, bit: 8 }, "bit is 8"),
            (Fault::ClockSkew { target, permille: -1000 }, "permille is -1000"),
            (Fault::Transfer { to: 0 }, "counted from 1"),
        ];
        for (fault, why) in wrong {
            let error = plan_of(fault).check().unwrap_err().to_string();
            assert!(error.starts_with("fault 0 of the plan") && error.contains(why), "{error}");
        }
        let mut late = plan_of(Fault::AddNode);
        late.safety_ms = 9;
        assert!(late.check().unwrap_err().to_string().contains("after the safety phase of 9 ms"));
        let mut unsorted = plan_of(Fault::AddNode);
        unsorted.steps.push(Step { at_ms: 0, for_ms: 0, fault: Fault::AddNode });
        assert!(unsorted.check().unwrap_err().to_string().contains("order of their beginning"));
    }
}
