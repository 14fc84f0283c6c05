//! `boomtool workflow graph` and `run graph`: render steps as a table, Mermaid or DOT. A fan-out
//! step and all its child steps are drawn as one node.

use std::collections::{HashMap, HashSet};

use serde_json::json;

use crate::ToolError;
use crate::args::workflow::GraphFormat;
use crate::display::{join, name_of, non_empty, row};
use crate::output::{Output, titled_table};
use boomerang_client::api::{Step, WorkflowNode};

/// A step in the graph. Its strings need no escaping, because the server allows only letters,
/// digits, `-` and `_` in step IDs.
pub struct Node {
    id: String,
    kind: String,
    /// Empty when drawing a definition rather than a run.
    state: String,
    /// Indexes of the steps that this one depends on. They always precede it.
    after: Vec<usize>,
    is_finally: bool,
}

pub fn print(nodes: &[Node], format: GraphFormat, output: &Output) -> Result<(), ToolError> {
    let object = |node: &Node| json!({ "id": node.id, "kind": node.kind, "state": non_empty(&node.state), "after": dependency_ids(node, nodes) });
    output.line(
        || draw(nodes, format),
        || json!({ "steps": nodes.iter().map(object).collect::<Vec<_>>() }),
    )
}

pub fn definition_nodes(steps: &[WorkflowNode]) -> Vec<Node> {
    let positions: HashMap<&String, usize> = steps.iter().map(|step| &step.id).zip(0..).collect();
    let node = |step: &WorkflowNode| Node {
        id: step.id.clone(),
        kind: if step.fans_out { format!("{} xN", step.kind) } else { step.kind.clone() },
        state: String::new(),
        after: step.after.iter().filter_map(|id| positions.get(id).copied()).collect(),
        is_finally: step.finally,
    };
    with_finally(steps.iter().map(node).collect())
}

pub fn run_nodes(mut steps: Vec<Step>) -> Vec<Node> {
    steps.retain(|step| step.parent.is_empty());
    let positions: HashMap<&String, usize> = steps.iter().map(|step| &step.id).zip(0..).collect();
    let node = |step: &Step| Node {
        id: step.id.clone(),
        kind: if step.children > 0 {
            format!("{} x{}", step.kind, step.children)
        } else {
            step.kind.clone()
        },
        state: name_of(step.state),
        after: step.after.iter().filter_map(|id| positions.get(id).copied()).collect(),
        is_finally: step.finally,
    };
    with_finally(steps.iter().map(node).collect())
}

/// The `finally` step runs last without listing any dependencies. To draw it last, this makes it
/// depend on every earlier step that has no dependents.
fn with_finally(mut nodes: Vec<Node>) -> Vec<Node> {
    if let Some(finally) = nodes.iter().position(|node| node.is_finally && node.after.is_empty()) {
        let has_dependents: HashSet<usize> =
            nodes.iter().flat_map(|node| &node.after).copied().collect();
        nodes[finally].after =
            (0..finally).filter(|index| !has_dependents.contains(index)).collect();
    }
    nodes
}

fn dependency_ids<'a>(node: &Node, nodes: &'a [Node]) -> Vec<&'a str> {
    node.after
        .iter()
        .filter_map(|index| nodes.get(*index))
        .map(|dependency| dependency.id.as_str())
        .collect()
}

fn draw(nodes: &[Node], format: GraphFormat) -> String {
    let lines = match format {
        GraphFormat::Text => text(nodes),
        GraphFormat::Mermaid => mermaid(nodes),
        GraphFormat::Dot => dot(nodes),
    };
    lines.join("\n")
}

/// Draws a table sorted by stage. A step's stage is one more than the highest stage among its
/// dependencies.
fn text(nodes: &[Node]) -> Vec<String> {
    let mut staged: Vec<(usize, &Node)> = Vec::new();
    for node in nodes {
        let dependency_stage =
            node.after.iter().filter_map(|index| staged.get(*index)).map(|(stage, _)| *stage).max();
        staged.push((dependency_stage.unwrap_or(0) + 1, node));
    }
    staged.sort_by_key(|(stage, _)| *stage);
    let rows = staged.into_iter().map(|(stage, node)| {
        row![stage, node.id, node.kind, node.state, dependency_ids(node, nodes).join(", ")]
    });
    titled_table(&["STAGE", "STEP", "KIND", "STATE", "AFTER"], rows)
}

/// Nodes are named by index, because a step ID could be a Mermaid keyword, such as `end`.
fn mermaid(nodes: &[Node]) -> Vec<String> {
    let mut lines = vec!["flowchart LR".to_owned()];
    for (index, node) in nodes.iter().enumerate() {
        lines.push(format!("  n{index}[\"{}\"]", label(node, "<br>")));
        lines.extend(
            colour(node).map(|colour| format!("  style n{index} fill:{colour},color:#000")),
        );
        lines.extend(node.after.iter().map(|dependency| format!("  n{dependency} --> n{index}")));
    }
    lines
}

fn dot(nodes: &[Node]) -> Vec<String> {
    let mut lines =
        vec!["digraph {".to_owned(), "  rankdir=LR; node [shape=box, style=filled];".to_owned()];
    for (index, node) in nodes.iter().enumerate() {
        lines.push(format!(
            "  n{index} [label=\"{}\", fillcolor=\"{}\"];",
            label(node, "\\n"),
            colour(node).unwrap_or("white")
        ));
        lines.extend(node.after.iter().map(|dependency| format!("  n{dependency} -> n{index};")));
    }
    lines.push("}".to_owned());
    lines
}

fn label(node: &Node, line_break: &str) -> String {
    join([&node.id, &node.kind, &node.state].map(|text| non_empty(text)), line_break)
}

fn colour(node: &Node) -> Option<&'static str> {
    match node.state.as_str() {
        "running" | "waiting" => Some("#a5d8ff"),
        "succeeded" => Some("#b2f2bb"),
        "failed" => Some("#ffc9c9"),
        "skipped" | "omitted" | "cancelled" => Some("#dee2e6"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use boomerang_wire::proto::{Step, step::State};

    #[test]
    fn run_graph_shows_states_hides_children_and_ends_with_finally() {
        let step = |id: &str, state: State| Step {
            id: id.into(),
            kind: "queue".into(),
            state: state.into(),
            ..Default::default()
        };
        let steps = [
            Step { children: 1, ..step("a", State::Succeeded) },
            Step { parent: "a".into(), ..step("a[0]", State::Succeeded) },
            Step { after: vec!["a".into()], ..step("end", State::Failed) },
            Step { is_finally: true, ..step("finally", State::Waiting) },
        ];
        let nodes = run_nodes(steps.into_iter().map(Into::into).collect());
        for (format, parts) in [
            (
                GraphFormat::Text,
                ["queue x1  succeeded", "failed     a\n3      finally", "waiting    end"],
            ),
            (GraphFormat::Mermaid, ["n1[\"end<br>queue<br>failed\"]", "n0 --> n1", "n1 --> n2"]),
            (GraphFormat::Dot, ["n1 [label=\"end\\nqueue\\nfailed\"", "n0 -> n1;", "n1 -> n2;\n}"]),
        ] {
            let drawn = draw(&nodes, format);
            assert!(
                parts.iter().all(|part| drawn.contains(part)) && !drawn.contains("a[0]"),
                "{drawn}"
            );
        }
    }
}
