//! The output of a step is an answer of its receiver, or the list of its children's outputs; and later steps get that very one.

use serde_json::Value;

use super::seen::runs;
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;
use crate::history::flows::{FINALLY, State};

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let mut findings = Findings::new("outputs", "Outputs are stored and passed on as they were reported");
    let (mut stored, mut passed_on) = (0, 0);
    for (token, run) in runs(history).iter().filter(|(_, run)| run.has_ended()) {
        for step in run.steps.iter().filter(|step| run.state_of(&step.id) == State::Succeeded) {
            stored += 1;
            let calls = step.calls();
            // The list is made only for steps that read it.
            let is_read = run.steps.iter().any(|next| next.id != FINALLY && next.after.contains(&step.id));
            let list: Value = calls.iter().map(|call| run.output_of(call)).collect();
            if let Some(call) = calls.iter().find(|call| run.decisive(call).is_none()) {
                let what = format!(
                    "run {token}: step {call} has the output {}, which was never reported",
                    run.output_of(call)
                );
                findings.add([run.index], what);
            } else if step.children > 0 && is_read && run.output_of(&step.id) != list {
                findings
                    .add([run.index], format!("run {token}: the output of {} is not that of its children", step.id));
            }
        }
        for arrival in run.arrivals.values().flatten() {
            for (from, (_, output)) in &arrival.attempt.inputs {
                passed_on += 1;
                if *output != run.output_of(from) {
                    let what = format!("run {token}: {output} was passed on, and {from} has {}", run.output_of(from));
                    findings.add([arrival.index, run.index], what);
                }
            }
        }
    }
    findings.verdict(vec![("stored", stored), ("passed_on", passed_on)])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::check;
    use crate::check::flows::hand_made::*;
    use crate::history::flows::Step;

    #[test]
    fn what_is_stored_and_passed_on_was_reported() {
        run(|made| made.views[1].output = json!("of a")).fails(check, "never reported");
        run(|made| made.came[1].1.output = None).fails(check, "never reported");
        run(|made| made.came[1].1.inputs.get_mut("a").unwrap().1 = json!("other")).fails(check, "was passed on");
    }

    #[test]
    fn the_outputs_of_children_keep_their_order() {
        let gathered = |output| {
            run(|made| {
                (made.steps[1].children, made.views[1].output) = (2, output);
                made.steps.push(Step { after: vec!["b".to_owned()], ..Step::default() });
                made.came.extend([(300, attempt("b[1]")), (310, attempt("b[0]"))]);
                made.views.extend([view("b[0]"), view("b[1]")]);
            })
        };
        gathered(json!(["of b[0]", "of b[1]"])).passes(check);
        gathered(json!(["of b[1]", "of b[0]"])).fails(check, "not that of its children");
    }
}
