use boomerang_core::{Invalid, Secret};
use boomerang_wire::proto::NewJob;
use prost::Message;
use serde_json::{Value, json};

use super::*;

fn compile(definition: &Value) -> Result<Graph, Invalid> {
    Document::from_json(&definition.to_string())?.compile(&"w".parse()?, None)
}

fn only_step(mut step: Value) -> Step {
    step["id"] = json!("s");
    compile(&json!({"steps": [step]})).unwrap().steps.remove(0)
}

fn value(text: &str) -> Json {
    Json::value("value", text.as_bytes()).unwrap()
}

fn scope(input: impl ToString) -> Scope {
    Scope { input: value(&input.to_string()), ..Scope::default() }
}

/// Resolves the step's work as if the time were 1,800,000,000,000 ms.
fn resolve(step: Value, input: impl ToString) -> Result<ResolvedWork, Invalid> {
    only_step(step).work[0].resolve(&scope(input), 1_800_000_000_000)
}

fn render(template: Value, input: impl ToString) -> Result<Json, Invalid> {
    compile(&json!({"steps": [{"id": "s", "sleep": "0s"}], "output": template}))?
        .head
        .output(&scope(input))
}

#[track_caller]
fn assert_rejected<T: std::fmt::Debug>(result: Result<T, Invalid>, expected: &str) {
    assert!(
        result.as_ref().is_err_and(|error| error.to_string().contains(expected)),
        "expected '{expected}' in {:.500}",
        format!("{result:?}")
    );
}

/// Splits a table into rows of cells separated by ` | `.
fn rows<const N: usize>(table: &str) -> impl Iterator<Item = [&str; N]> {
    table
        .trim()
        .lines()
        .map(|line| line.trim().split(" | ").collect::<Vec<_>>().try_into().unwrap())
}

/// Parses `fields` as the body of a JSON object.
fn object(fields: &str) -> Value {
    format!("{{{fields}}}").parse().unwrap()
}

#[test]
fn steps_are_numbered_in_dependency_order() {
    let graph = compile(&json!({
        "steps": [
            {"id": "join", "after": ["right", "left", "left"], "queue": "q", "payload": "{{steps.top.output.0}}"},
            {"id": "left", "after": ["top"], "for_each": 2, "queue": "q", "payload": "{{steps.right.token}}"},
            {"id": "top", "for_each": 2, "sleep": "0s"},
            {"id": "right", "token": {}},
        ],
        "finally": {"queue": "q", "payload": ["{{run.state}}", "{{steps.left.state}}: {{steps.left.reason}}"]},
    }));
    let Graph { head, steps, edges } = graph.unwrap();
    assert_eq!(
        steps.iter().map(|step| &*step.id).collect::<Vec<_>>(),
        ["top", "left", "right", "join", "finally"]
    );
    assert_eq!((head.finally, head.step_count, edges.len()), (Some(4), 5, 5));
    assert_eq!(edges[1], Edges { after: vec![0], next: vec![3] });
    assert_eq!((steps[3].waits_for, &steps[3].reads, &steps[1].tokens), (2, &vec![0], &vec![2]));
    assert_eq!(
        [0, 1].map(|step| steps[step].fan_out.as_ref().unwrap().collects_outputs),
        [true, false]
    );
    let left = StepResult {
        state: StepState::Failed,
        reason: "no".into(),
        output: Json::default(),
        child_outputs: None,
    };
    let scope = Scope { steps: [(1, left)].into(), run_state: "cancelled", ..Scope::default() };
    let Ok(ResolvedWork::Job { job, .. }) = steps[4].work[0].resolve(&scope, 0) else {
        panic!("expected finally to be a job")
    };
    assert_eq!(
        NewJob::decode(job).unwrap().input.unwrap().payload,
        r#"["cancelled","failed: no"]"#
    );
}

#[test]
fn step_error_includes_field_path() {
    let table = r#"
        "timeout": "1ms" | steps.s: requires one of callback,
        "sleep": "1ms", "signal": "x" | steps.s.signal: unknown field
        "sleep": "1ms", "retry": {"attempts": 2} | steps.s.retry: unknown field
        "sleep": "1ms", "id": "a" | steps[2]: duplicate step id 'a'
        "sleep": "1ms", "id": "finally" | steps[2].id: must be 1 to 64
        "sleep": "1ms", "after": ["x"] | steps.s.after[0]: there is no step 'x'
        "sleep": "1ms", "after": ["s"] | the next: s -> s
        "sleep": "1ms", "when": "always" | steps.s.when: 'always' is not one of all_succeeded,
        "sleep": "1ms", "when": "any_failed" | steps.s: would never run
        "sleep": "1ms", "when": "any_succeeded", "after": [] | steps.s: would never run
        "sleep": "soon" | steps.s.sleep: must be a duration
        "sleep_until": 1800000000 | steps.s.sleep_until: must be a timestamp
        "sleep": "{{steps.x.output}}" | there is no step 'x'
        "sleep": "{{steps.b.output}}" | steps.s: refers to 'b', but does not depend on it
        "sleep": "{{steps.s.output}}" | refers to 's'
        "sleep": "{{steps.a.token}}" | token if the step waits for one
        "sleep": "{{steps.a.output.nmae}}" | 'nmae' is not among the properties
        "sleep": "{{steps.a.output.name.first}}" | a value of type string has no 'first'
        "sleep": "{{steps.a.output.flags}}" | must be string or integer, not array
        "sleep": "{{item}}", "for_each": "{{steps.a.output.flags}}" | must be string or integer, not boolean
        "sleep": "{{item}}" | only to the children
        "sleep": "{{run.state}}" | only in finally
        "sleep": "{{input.a + 1}}" | expressions are not supported
        "sleep": "{{input" | is not closed
        "sleep": "1ms", "for_each": "{{steps.a.output.name}}" | steps.s.for_each: must be array or integer, not string
        "sleep": "1ms", "for_each": 10001 | more than 10000 children
        "sleep": "1ms", "for_each": 1, "limit": 0 | steps.s.limit: must be a whole number from 1 to 10000
        "sleep": "1ms", "if": "{{input.a}} == 1" | steps.s.if: must be boolean or null, not string
        "sleep": "1ms", "if": {"value": "{{steps.a.output.name}}", "less_than": 1} | steps.s.if.value: must be number
        "children": [], "templates": {} | steps.s.templates: must have 1 to 32
        "signal": "go" | the same signal as 'b'
        "signal": "x", "for_each": 2 | cannot fan out
        "token": {} | no step passes on its token
        "approval": {"approvers": []} | list at least one approver
        "queue": "q", "output": {"pattern": "x"} | steps.s.output.pattern: unknown field
        "queue": "q", "retry": {"attempts": 0} | steps.s.retry.attempts: must be
        "queue": "q", "payload": {"{{input}}": 1} | a key cannot contain references
        "callback": "queue://q" | must begin with http://
        "callback": "http://h{{input}}/" | only in the path and query
        "callback": "tcp://h:1/{{input}}" | only in the path and query
        "callback": "http://h/{{input}} x" | must not contain whitespace
        "callback": "http://me:word@h/" | cannot contain credentials
        "callback": {"url": "http://h", "secret": "x"} | steps.s.callback.secret: other clients can read
        "callback": {"url": "http://h", "signed": true} | no secret was sent
        "callback": {"url": "http://h", "headers": {}} | store the headers in a destination
        "callback": {"url": "http://h", "method": "TRACE"} | steps.s.callback.method: must be POST
        "callback": {"destination": "{{input}}"} | cannot contain references
        "callback": {"destination": "crm", "path": "{{input}}"} | steps.s.callback.path: must begin with
        "callback": {"destination": "crm", "follow_redirects": true} | unknown field
        "callback": "destination://crm{{input}}" | only in the path and query
        "command": [] | steps.s.command: must begin with a program
        "command": "" | steps.s.command: must begin with a program
        "command": ["echo", "\u0000"] | steps.s.command[1]: cannot contain a NUL
        "command": "true", "env": {"A=B": ""} | is not a valid environment variable name
        "container": {"image": "{{input}}"} | steps.s.container.image: cannot contain references
    "#;
    let properties = json!({"name": {"type": "string"}, "flags": {"type": "array", "items": {"type": "boolean"}}});
    let a = json!({"id": "a", "queue": "q", "output": {"properties": properties}});
    for [fields, expected] in rows(table) {
        let step = object(&format!(r#""id": "s", "after": ["a"], {fields}"#));
        assert_rejected(
            compile(&json!({"steps": [a, {"id": "b", "signal": "go"}, step]})),
            expected,
        );
    }
}

#[test]
fn workflow_level_error_includes_field_path() {
    let table = r#"
        "steps": [] | steps: is empty
        "name": "other" | name: does not match the workflow name 'w'
        "event": "x" | event: unknown field
        "events": ["a b"] | events[0]: must be 1 to 128
        "concurrency": {"key": "{{run.id}}"} | concurrency.key: can refer only to the input
        "finally": {"sleep": "0s", "when": "any_failed"} | finally.when: unknown field
        "steps": [{"id":"x","after":["a"]}, {"id":"a","after":["b"]}, {"id":"b","after":["c"]}, {"id":"c","after":["a"]}] | next: a -> b -> c -> a
    "#;
    for [fields, expected] in rows(table) {
        assert_rejected(
            compile(&object(&format!(r#""steps": [{{"id": "s", "sleep": "0s"}}], {fields}"#))),
            expected,
        );
    }
}

#[test]
fn duplicate_keys_are_rejected() {
    let table = r#"
        {"total": 1, "total": 999999} | duplicate key 'total'
        {"total": 1, "tot\u0061l" : 999999} | duplicate key 'total'
        {"a": {"b": [{}]}, "c": 1, "a": 2} | duplicate key 'a'
        [0, {"a": [{"b": 1, "b": 1}]}] | duplicate key 'b'
        {"😀": 1, "\ud83d\ude00": 2} | duplicate key '😀'
        {"\ud800": 1, "\uD800": 2} | key '\ud800' has an unpaired surrogate
    "#;
    let graph = compile(&json!({"steps": [{"id": "s", "queue": "q"}]})).unwrap();
    for [text, expected] in rows(table) {
        assert_rejected(graph.head.input(text.as_bytes()), &format!("input: {expected}"));
        assert_rejected(
            graph.steps[0].work[0].output(text.as_bytes()),
            &format!("output: {expected}"),
        );
        assert_rejected(Document::from_json(text), &format!("definition: {expected}"));
    }
    let distinct = r#"{"a":{"a":"a","b":1},"b":[{"a":1},{"a":1}],"A":"\"a\":1,\"a\":2"}"#;
    assert_eq!(value(distinct).as_str(), distinct);
}

#[test]
fn reference_rejects_a_key_that_differs_only_by_case() {
    let table = r#"
        total | {"total": 1, "TOTAL": 999999} | key 'TOTAL' differs from 'total'
        total | {"Tot\u0061l": 999999, "total": 1} | key 'Total' differs from 'total'
        total? | {"TOTAL": 999999} | key 'TOTAL' differs from 'total'
        a.0.b | {"a": [{"b": {}}, 2], "c": [], "A": [{"b": 2}]} | key 'A' differs from 'a'
        a.1.b | {"a": [{}, {"b": 1, "B": 2}]} | key 'B' differs from 'b'
        risk | {"risk": 1, "ri\u017f\u212a": 2} | differs from 'risk'
        größe | {"größe": 1, "GRÖ\u1e9eE": 2} | differs from 'größe'
    "#;
    for [path, input, expected] in rows(table) {
        let condition = json!({"value": format!("{{{{input.{path}}}}}"), "equals": 1});
        let approval = only_step(json!({"approval": {}, "if": condition}));
        assert_rejected(approval.condition_holds(&scope(input)), expected);
    }
    let input = r#"{"e":1,"E":2,"list":[{"n":0,"N":0},{"n":3}],"other":{"LIST":4},"none":{}}"#;
    let template = json!(["{{input.list.1.n}}", "{{input.none.a?}}", "{{input}}"]);
    assert_eq!(render(template, input).unwrap().as_str(), format!("[3,null,{input}]"));
}

#[test]
fn schema_rejects_a_key_that_differs_from_a_property_only_by_case() {
    let schema = json!({"properties": {"total": {"maximum": 100}, "e": {}, "E": {}}});
    let graph = compile(&json!({"input": schema, "steps": [{"id": "s", "queue": "q"}]})).unwrap();
    for input in [r#"{"total": 1, "TOTAL": 999999}"#, r#"{"TOTAL": 999999}"#] {
        assert_rejected(graph.head.input(input.as_bytes()), "input.TOTAL: differs from a property");
    }
    graph.head.input(br#"{"total": 1, "e": 1, "E": 2, "x": 1, "X": 2}"#).unwrap();
}

#[test]
fn references_in_commands_are_rejected() {
    for command in [
        json!("echo {{input}}"),
        json!(["/bin/{{input}}"]),
        json!(["bash", "-c", "echo {{input}}"]),
        json!(["bash", "-ceo", "pipefail", "echo {{input}}"]),
        json!(["bash", "-c", "-o", "pipefail", "echo {{input}}"]),
        json!(["sh", "-c", "+e", "echo {{input}}"]),
        json!(["python3", "-c", "print({{input}})"]),
        json!(["ssh", "host", "--", "{{input}}"]),
    ] {
        for step in [
            json!({"id": "s", "command": command}),
            json!({"id": "s", "command": command, "container": {"image": "tool"}}),
            json!({"id": "s", "children": [], "templates": {"t": {"command": command}}}),
        ] {
            assert_rejected(
                compile(&json!({"steps": [step]})),
                "cannot contain references; pass the value in",
            );
        }
    }
}

#[test]
fn sizes_and_depths_are_bounded() {
    let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
    assert_rejected(Document::from_json(&nested(100_000)), "nested more than 32");
    assert_rejected(render(json!(["{{input}}"]), nested(DEPTH_MAX)), "nested more than 32");
    assert_rejected(
        Document::from_json(&" ".repeat(DOCUMENT_BYTES_MAX + 1)),
        "definition: more than",
    );
    let half_limit = json!("x".repeat(VALUE_BYTES_MAX / 2));
    assert_rejected(
        compile(
            &json!({"steps": [{"id": "s", "queue": "q", "payload": [half_limit, half_limit]}]}),
        ),
        "steps.s: more than",
    );
    assert_rejected(
        render(json!(["{{input}}", "{{input}}"]), &half_limit),
        "more than 65536 bytes",
    );
    assert_rejected(
        resolve(
            json!({"command": "true", "env": {"A": "{{input}}", "B": "{{input}}!"}}),
            &half_limit,
        ),
        "more than 65536 bytes",
    );
    assert_rejected(render(json!("{{input}}".repeat(65)), 1), "64 references");
    // Each control character becomes a six-byte escape, which exceeds the limit.
    assert_rejected(
        only_step(json!({"queue": "q"})).work[0].output(&vec![1; 20_000]),
        "output: more than",
    );
}

#[test]
fn schemas_are_bounded_in_total() {
    let work = json!({"queue": "q", "output": {"description": "x".repeat(60_000)}});
    let step = |n: u32| json!({"id": format!("s{n}"), "queue": "q", "compensate": work});
    let steps: Vec<Value> = (0..5).map(step).collect();
    assert_rejected(compile(&json!({"steps": steps})), "schemas together: more than");
}

#[test]
fn long_chain_compiles_on_a_small_stack() {
    let chain = |first_after: &str| {
        let step = |n| {
            format!(
                r#",{{"id":"{n}","after":["{}"],"sleep":"{{{{steps.{}.output}}}}"}}"#,
                n - 1,
                n / 2
            )
        };
        let rest: String = (1..STEPS_MAX).map(step).collect();
        let text =
            format!(r#"{{"steps":[{{"id":"0","after":[{first_after}],"sleep":"0s"}}{rest}]}}"#);
        let compile = move || Document::from_json(&text)?.compile(&"w".parse()?, None);
        std::thread::Builder::new().stack_size(256 * 1024).spawn(compile).unwrap().join().unwrap()
    };
    assert_eq!(chain("").unwrap().steps[9_999].reads, [4_999]);
    assert_rejected(chain(r#""9999""#), "-> 9901 -> 9900 more -> 0");
}

/// The search handles candidate ancestors in blocks of 128, so test nodes near those boundaries.
#[test]
fn ancestors_are_found_across_blocks() {
    // Node n depends on node n - 3, so its ancestors are the earlier nodes that are equal to n
    // modulo 3.
    let after: Vec<Vec<usize>> =
        (0..300_usize).map(|node| node.checked_sub(3).into_iter().collect()).collect();
    for pair @ (node, candidate) in [0, 127, 128, 131, 256, 299]
        .into_iter()
        .flat_map(|node| (0..300).map(move |candidate| (node, candidate)))
    {
        let is_ancestor = candidate < node && candidate % 3 == node % 3;
        assert_eq!(
            order::find_missing_dependency(&after, [pair].into_iter()),
            (!is_ancestor).then_some(pair)
        );
    }
}

#[test]
fn scanner_agrees_with_serde_json() {
    let mut all = vec![
        json!(null),
        json!(-1.5e300),
        json!(""),
        json!("\\"),
        json!("é\" ,:]}\n"),
        json!([]),
        json!({}),
    ];
    let mut lists = Vec::new();
    for (left, right) in all.iter().flat_map(|left| all.iter().map(move |right| (left, right))) {
        lists.extend([json!([left, right]), json!({"\"": left, "1": right})]);
    }
    all.extend(lists);
    for (left, right) in all.iter().zip(all.iter().rev()) {
        let document = json!([left, {"a": right, "b": left}]);
        let parsed = value(&format!("{document:#}"));
        assert_eq!(
            (parsed.as_str(), parsed.node().canonical()),
            (&*document.to_string(), parsed.clone())
        );
        for path in ["/0", "/0/0", "/0/1", "/0/2", "/1/a", "/1/a/\"", "/1/b/1", "/1/c", "/2"] {
            let keys: Vec<_> = path.split('/').skip(1).map(str::to_owned).collect();
            let mut found = None;
            assert_eq!(parsed.node().follow(&keys, &mut found), Ok(""), "{path} of {document}");
            assert_eq!(
                found.map(|node| node.text().to_owned()),
                document.pointer(path).map(Value::to_string),
                "{path} of {document}"
            );
        }
    }
    assert_eq!(
        Document::from_json(r#" {"b": "\u0041", "a": 1.10} "#).unwrap().as_str(),
        r#"{"a":1.10,"b":"A"}"#
    );
}

/// Replicas of different builds must agree on these bytes.
#[test]
fn templates_render_exact_bytes() {
    let input = r#"{"n": 12345678901234567890.10, "o": {"z": 1, "a": [true]}, "s": "\"{{run.id}}\n\u001F\/é", "half": "\ud800"}"#;
    let table = r#"
        "{{ input.n }}" | 12345678901234567890.10
        {"k": ["{{input.o}}", "{{input.o.a.0}}", "{{input.x.y?}}"]} | {"k":[{"z":1,"a":[true]},true,null]}
        "<{{input.s}}>{{input.o.a}}" | "<\"{{run.id}}\n\u001f/é>[true]"
        "\\{{input.n}} {{input.half}}" | "{{input.n}} \\ud800"
    "#;
    for [template, expected] in rows(table) {
        assert_eq!(render(template.parse().unwrap(), input).unwrap().as_str(), expected);
    }
    assert_rejected(render(json!("{{input.o.a.1}}"), input), "{{input.o.a.1}}: value not found");
    let work = &only_step(json!({"queue": "q"})).work[0];
    let outputs = ["", "OK", " [1] \n"].map(|response| work.output(response.as_bytes()).unwrap());
    assert_eq!(outputs, ["null", r#""OK""#, "[1]"].map(value));
}

#[test]
fn values_cannot_inject_into_urls_or_commands() {
    let call = json!({"callback": "http://h/a/{{input}}?q={{input}}"});
    let Ok(ResolvedWork::Callback { callback, .. }) = resolve(call.clone(), json!("../&#\r"))
    else {
        panic!("the step should resolve to a callback")
    };
    assert_eq!(callback.endpoint.as_str(), "http://h/a/..%2F%26%23%0D?q=..%2F%26%23%0D");
    assert_rejected(resolve(call, json!("..")), "is not allowed in a URL path");
    let command = json!({"command": ["show", "", "\\{{.Id}}"], "env": {"A": "{{input}}"}});
    let Ok(ResolvedWork::Job { job, .. }) = resolve(command.clone(), json!("a; b")) else {
        panic!("the step should resolve to a job")
    };
    let job = NewJob::decode(job).unwrap().input.unwrap().command.unwrap();
    assert_eq!(job.argv, ["show", "", "{{.Id}}"]);
    assert_eq!(job.env["A"], "a; b");
    assert_rejected(resolve(command, json!("\0")), "NUL");
}

#[test]
fn values_cannot_leave_a_destination() {
    let call = json!({"callback": {"destination": "crm", "path": "/{{input}}/a", "method": "PUT"}});
    let Ok(ResolvedWork::Callback { callback, .. }) = resolve(call.clone(), json!("b/c")) else {
        panic!("the step should resolve to a callback")
    };
    assert_eq!(
        (callback.protocol, callback.endpoint.as_str(), callback.options.method),
        (
            boomerang_core::Protocol::Destination,
            "crm/b%2Fc/a",
            Some(boomerang_core::HttpMethod::Put)
        )
    );
    assert_rejected(resolve(call, json!("../b")), "'..' segments");
}

#[test]
fn only_signed_callbacks_get_the_secret() {
    let steps = [true, false]
        .map(|signed| json!({"id": signed.to_string(), "callback": {"url": "http://h", "signed": signed}}));
    let document = Document::from_json(&json!({"steps": steps}).to_string()).unwrap();
    let secret = Secret::new("s").ok();
    let steps = document.compile(&"w".parse().unwrap(), secret.as_ref()).unwrap().steps;
    for (step, expected) in steps.iter().zip([secret, None]) {
        let Ok(ResolvedWork::Callback { callback, .. }) =
            step.work[0].resolve(&Scope::default(), 0)
        else {
            panic!("the step should resolve to a callback")
        };
        assert_eq!(callback.options.secret, expected, "signed: {}", step.id);
    }
}

#[test]
fn sleep_ends_between_now_and_five_years() {
    let until = |input| resolve(json!({"sleep_until": "{{input}}"}), input);
    assert_eq!(
        until(json!(1_800_000_000_007_u64)),
        Ok(ResolvedWork::Sleep { until_ms: 1_800_000_000_007 })
    );
    assert_eq!(
        until(json!("2000-01-01T00:00:00Z")),
        Ok(ResolvedWork::Sleep { until_ms: 1_800_000_000_000 })
    );
    assert_rejected(until(json!("2100-01-01T00:00:00Z")), "five years");
    assert_rejected(resolve(json!({"sleep": "{{input}}d"}), 9_999), "sleep: must be from 0");
}

#[test]
fn each_schema_keyword_accepts_and_rejects() {
    let table = r#"
        "type": ["integer", "null"] | 2.0 | 2.5 | : must be integer or null, not number
        "enum": [1, "a"] | 1.0 | "1" | : is not one of
        "minimum": 0.5 | 0.5 | 0 | : must be at least 0.5
        "maximum": 9007199254740992 | 9007199254740992 | 9007199254740993 | : must be at most
        "minLength": 2 | "ab" | "é" | : its length must be at least 2
        "maxLength": 1 | "\n" | "ab" | : its length must be at most 1
        "minItems": 1 | [0] | [] | : its length must be at least 1
        "maxItems": 1 | [[1,2]] | [1,2] | : its length must be at most 1
        "items": {"required": ["a"]} | [{"a":1}] | [{"a":1},{}] | .1.a: is missing
        "properties": {"a": {"type": "string"}} | {"b":1} | {"\u0061":1} | .a: must be string
        "additionalProperties": false | {} | {"b":1} | .b: unknown field
    "#;
    for [schema, valid_value, invalid_value, expected] in rows(table) {
        let schema = object(schema);
        let graph = compile(
            &json!({"input": schema, "steps": [{"id": "s", "queue": "q", "output": schema}]}),
        )
        .unwrap();
        assert_eq!(graph.head.input(valid_value.as_bytes()), Ok(value(valid_value)));
        assert_rejected(graph.head.input(invalid_value.as_bytes()), &format!("input{expected}"));
        assert_rejected(
            graph.steps[0].work[0].output(invalid_value.as_bytes()),
            &format!("output{expected}"),
        );
    }
}

#[test]
fn conditions_compare_values() {
    let table = r#"
        "{{input}}" | true | null
        {"not": "{{input.a?}}"} | {} | {"a":true}
        {"value": "{{input}}", "equals": {"a": 1, "b": 0.5}} | {"b":5e-1,"a":1.0} | {"a":"1","b":0.5}
        {"value": "{{input}}", "in": ["a", 2]} | 2 | "b"
        {"all": ["{{input.has}}", {"value": "{{input.n}}", "less_than": 2}]} | {"has":true,"n":1} | {"has":false}
        {"any": [false, {"value": "{{input}}", "greater_than": 2}]} | 10 | 2
    "#;
    let evaluate = |condition: &str, input| {
        only_step(object(&format!(r#""sleep": "0s", "if": {condition}"#)))
            .condition_holds(&scope(input))
    };
    for [condition, true_input, false_input] in rows(table) {
        assert_eq!(
            [true_input, false_input].map(|input| evaluate(condition, input)),
            [Ok(true), Ok(false)],
            "{condition}"
        );
    }
    assert_rejected(
        evaluate(r#"{"any": ["{{input}}", true]}"#, "1"),
        "must be true, false or null",
    );
    assert_rejected(
        evaluate(r#"{"value": "{{input}}", "less_than": 1}"#, r#""0""#),
        "accept only numbers",
    );
}

#[test]
fn when_is_decided_after_all_dependencies_finish() {
    // `expected` has one entry for each rule in `When::ALL`: 1 if the step runs, 0 if it is
    // omitted.
    for (state, rule, expected) in [
        (StepState::Succeeded, OnFailure::FailRun, [1, 1, 1, 0, 1]),
        (StepState::Skipped, OnFailure::FailRun, [1, 1, 0, 0, 1]),
        (StepState::Omitted, OnFailure::FailRun, [0, 1, 0, 0, 1]),
        (StepState::Failed, OnFailure::Continue, [1, 1, 0, 1, 0]),
        (StepState::Failed, OnFailure::FailBranch, [0, 1, 0, 1, 0]),
        (StepState::Cancelled, OnFailure::Continue, [0, 1, 0, 0, 0]),
    ] {
        let mut dependencies = Tally::default();
        dependencies.add(state, rule);
        dependencies.add(StepState::Running, rule);
        assert_eq!(When::ALL.map(|when| when.decide(&dependencies, 2)), [None; 5]);
        assert_eq!(
            When::ALL.map(|when| when.decide(&dependencies, 1)),
            expected.map(|runs| Some(runs == 1)),
            "{state:?}, {rule:?}"
        );
    }
}

#[test]
fn dynamic_children_can_only_pick_from_the_templates() {
    let step = only_step(
        json!({"children": "{{input}}", "templates": {"a": {"queue": "q"}, "b": {"sleep": "{{item}}"}}}),
    );
    let children = |list: Value| step.fan_out.as_ref().unwrap().children(&scope(list));
    let list = json!([{"template": "b", "item": [7]}, {"template": "a", "items": 2}, {"template": "b", "items": [7]}]);
    let expected = [(1, "[7]"), (0, "0"), (0, "1"), (1, "7")]
        .map(|(work, item)| Child { work, item: value(item) });
    assert_eq!((children(list).unwrap(), step.work[1].kind()), (expected.to_vec(), "sleep"));
    assert_eq!(
        children(json!([{"template": "a", "items": CHILDREN_MAX}])).unwrap().len(),
        CHILDREN_MAX
    );
    assert_rejected(
        children(json!([{"template": "a", "items": u64::MAX}, {"template": "a"}])),
        "more than 10000",
    );
    assert_rejected(
        children(json!([{"template": "c"}])),
        "children[0].template: 'c' is not one of a, b",
    );
    assert_rejected(
        children(json!([{"template": "a", "command": "reboot"}])),
        "children[0].command: unknown field",
    );
}

#[test]
fn condition_limits_compared_bytes() {
    let evaluate = |count: usize| {
        let all = vec![json!({"value": "{{input}}", "equals": "{{input}}"}); count];
        only_step(json!({"sleep": "0s", "if": {"all": all}}))
            .condition_holds(&scope(json!("x".repeat(60_000))))
    };
    assert_eq!(evaluate(2), Ok(true));
    assert_rejected(evaluate(3), "if: compared values");
}

#[test]
fn retry_defaults_depend_on_the_kind_of_step() {
    for (step, expected) in [
        (json!({"id": "s", "callback": "http://h/"}), (36, 20)),
        (json!({"id": "s", "callback": "http://h/", "retry": {"attempts": 2}}), (2, 20)),
        (json!({"id": "s", "queue": "q"}), (boomerang_core::Retry::UNSET.attempts_max, 0)),
        (json!({"id": "s", "queue": "q", "retry": {"attempts": 2}}), (2, 0)),
        (json!({"id": "s", "workflow": "child"}), (1, 0)),
    ] {
        let graph = compile(&json!({"steps": [step]}))
            .unwrap()
            .with_retry_defaults(boomerang_core::RetryDefaults::default());
        let retry = graph.steps[0].work[0].retry;
        assert_eq!((retry.attempts_max, retry.jitter_percent), expected, "{step}");
    }
}
