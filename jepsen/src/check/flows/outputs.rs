//! Checks that a step's output is a response from its receiver or, for a fan-out, the list of its
//! children's outputs. Also checks that dependent steps receive exactly that output.

use serde_json::Value;

use super::observed::runs;
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;
use crate::history::flows::{FINALLY, State};

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let mut findings = Findings::new(
        "outputs",
        "Step outputs are stored and passed to later steps exactly as reported",
    );
    let mut stored = 0;
    let mut passed_on = 0;
    for (token, run) in runs(history).iter().filter(|(_, run)| run.has_ended()) {
        for step in run.steps.iter().filter(|step| run.state_of(&step.id) == State::Succeeded) {
            stored += 1;
            let calls = step.calls();
            // The cluster builds a fan-out's output list only if another step reads it.
            let is_read =
                run.steps.iter().any(|next| next.id != FINALLY && next.after.contains(&step.id));
            let child_outputs: Value = calls.iter().map(|call| run.output_of(call)).collect();
            if let Some(call) = calls.iter().find(|call| run.recorded_delivery(call).is_none()) {
                let message = format!(
                    "run {token}: step {call} has the output {}, which was never reported",
                    run.output_of(call)
                );
                findings.add([run.index], message);
            } else if step.children > 0 && is_read && run.output_of(&step.id) != child_outputs {
                findings.add(
                    [run.index],
                    format!(
                        "run {token}: the output of {} does not match the outputs of its children",
                        step.id
                    ),
                );
            }
        }
        for arrival in run.arrivals.values().flatten() {
            for (dependency, (_, output)) in &arrival.attempt.inputs {
                passed_on += 1;
                if *output != run.output_of(dependency) {
                    let message = format!(
                        "run {token}: {output} was passed as input, but the output of \
                         {dependency} is {}",
                        run.output_of(dependency)
                    );
                    findings.add([arrival.index, run.index], message);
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
    use crate::check::flows::fixtures::*;
    use crate::history::flows::Step;

    #[test]
    fn outputs_must_match_receiver_responses() {
        run(|fixture| fixture.views[1].output = json!("of a")).fails(check, "never reported");
        run(|fixture| fixture.deliveries[1].1.output = None).fails(check, "never reported");
        run(|fixture| fixture.deliveries[1].1.inputs.get_mut("a").unwrap().1 = json!("other"))
            .fails(check, "was passed as input");
    }

    #[test]
    fn child_outputs_keep_their_order() {
        let gathered = |output| {
            run(|fixture| {
                fixture.steps[1].children = 2;
                fixture.views[1].output = output;
                fixture.steps.push(Step { after: vec!["b".to_owned()], ..Step::default() });
                fixture.deliveries.extend([(300, attempt("b[1]")), (310, attempt("b[0]"))]);
                fixture.views.extend([view("b[0]"), view("b[1]")]);
            })
        };
        gathered(json!(["of b[0]", "of b[1]"])).passes(check);
        gathered(json!(["of b[1]", "of b[0]"]))
            .fails(check, "does not match the outputs of its children");
    }
}
