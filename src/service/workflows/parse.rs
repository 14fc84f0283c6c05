//! Parses a workflow definition from JSON or YAML.

use boomerang_core::Invalid;
use boomerang_workflow::{DEPTH_MAX, DOCUMENT_BYTES_MAX, Document};
use serde::de::IgnoredAny;

/// Maximum YAML nodes (keys, values, lists and maps) after alias expansion. A node takes up to 350
/// bytes, and a parser event that is recorded for an anchor up to 260. Parsing thus stays within
/// the memory that the `compilers` budget assumes.
const NODES_MAX: usize = 100_000;

/// Parses `text` as JSON or YAML. A large definition blocks the thread for a noticeable time.
pub fn parse(text: &str) -> Result<Document, Invalid> {
    // `from_json` rejects an oversized text without parsing it.
    if text.len() > DOCUMENT_BYTES_MAX || serde_json::from_str::<IgnoredAny>(text).is_ok() {
        return Document::from_json(text);
    }
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_depth: DEPTH_MAX,
            max_nodes: NODES_MAX,
            max_total_scalar_bytes: DOCUMENT_BYTES_MAX,
            max_recorded_anchor_events: NODES_MAX / 2,
            max_recorded_anchor_bytes: 4 * DOCUMENT_BYTES_MAX,
            // Thousands of steps can legitimately share one anchor.
            enforce_alias_anchor_ratio: false,
        },
        alias_limits: serde_saphyr::alias_limits! { max_total_replayed_events: NODES_MAX },
        strict_booleans: true,
        reject_unsupported_tags: true,
        with_snippet: false,
    };
    let value: serde_json::Value =
        serde_saphyr::from_str_with_options(text, options).map_err(|error| {
            Invalid::new(
                "definition",
                format!("cannot be parsed as JSON or YAML: {:.300}", error.to_string()),
            )
        })?;
    Document::from_json(&value.to_string())
}

#[cfg(test)]
mod tests {
    use boomerang_core::Secret;

    use super::*;

    #[test]
    fn yaml_and_json_give_the_same_document() {
        let yaml = "steps:\n- &first {sleep: 1s, id: no} # not a boolean\n- {<<: *first, id: y}\n";
        let json = r#"{"steps":[{"id":"no","sleep":"1s"},{"id":"y","sleep":"1s"}]}"#;
        assert_eq!(parse(yaml).unwrap().as_str(), json);
        assert_eq!(parse(yaml), parse(json));
    }

    #[test]
    fn documented_example_is_valid() {
        let page = include_str!("../../../docs/reference/workflows.md");
        let example = page.split("```").find_map(|block| block.strip_prefix("yaml")).unwrap();
        let graph = parse(example)
            .unwrap()
            .compile(&"ship".parse().unwrap(), Secret::new("s").ok().as_ref())
            .unwrap();
        let kinds: std::collections::BTreeSet<_> =
            graph.steps.iter().map(|step| step.kind()).collect();
        assert_eq!(kinds.len(), 10, "the example should show every kind of step: {kinds:?}");
    }

    #[test]
    fn parser_rejects_malicious_and_ambiguous_yaml() {
        let doubling: Vec<_> =
            (1..25).map(|n| format!("a{n}: &a{n} [*a{0}, *a{0}]", n - 1)).collect();
        for text in [
            format!("a0: &a0 {}\n{}", "x".repeat(100), doubling.join("\n")),
            format!("a: &a {}\nb: [{}]", "x".repeat(10_000), "*a, ".repeat(1_000)),
            format!("a: {}{}", "[".repeat(10_000), "]".repeat(10_000)),
            format!("a: [{}]", "{a: 1}, ".repeat(NODES_MAX / 3)),
            "a: 1\na: 2".to_owned(),
            "a: 1\n---\nb: 2".to_owned(),
            "a: !include secrets.yaml".to_owned(),
            "a: .inf".to_owned(),
            "a: {{input.unquoted}}".to_owned(),
        ] {
            let rejected =
                parse(&text).is_err_and(|error| error.reason.contains("cannot be parsed"));
            assert!(
                rejected,
                "{text:.60} should fail to parse: {:.200}",
                format!("{:?}", parse(&text))
            );
        }
    }
}
