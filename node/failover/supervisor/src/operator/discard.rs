//! What another database means for the programs that follow the present one.

use super::facts::{Facts, Inquiry};
use super::plans::{Loss, Plan, Planned, listed};

pub(super) fn add_readers(facts: &Facts, plan: &mut Plan) -> Planned<()> {
    let Some(it) = facts.ask_primary(Inquiry::Slots)?.filter(|it| it.problems.is_empty()) else {
        let text = "lost: all slots and subscribers; no primary can list them";
        plan.lose(Loss::LogicalSlots, text.to_owned());
        return Ok(());
    };
    let what = "lost physical slots, whose readers must begin anew";
    plan.lose(Loss::PhysicalSlots, listed(what, it.slots(false)));
    let what = "lost logical slots, whose subscribers need a new copy";
    plan.lose(Loss::LogicalSlots, listed(what, it.slots(true)));
    let what = "subscriptions that will miss changes of their publishers";
    plan.lose(Loss::Subscriptions, listed(what, &it.subscriptions));
    Ok(())
}
