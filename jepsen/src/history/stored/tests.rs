//! Tests that histories round-trip through the file format and that corrupt files are rejected.

use boomerang_core::{Fence, Missed};
use boomerang_testkit::seed;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::history::{
    Call, CallResult, Completion, Delivery, Due, FaultEvent, FaultStage, FinalState, FinalTask,
    Registration,
};

/// Generates a history of random task, fault and cluster events. The events are unrelated to each
/// other, and contain unusual strings and large numbers.
pub(crate) fn any_history(seed: u64, events: usize) -> History {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut at_us = 0;
    let start_ms = 1_700_000_000_000 + rng.random_range(0..1_000_000);
    let events = (0..events)
        .map(|_| {
            at_us += rng.random_range(0..100_000);
            Event { at_us, kind: any_event_type(&mut rng) }
        })
        .collect();
    History { start_ms, events }
}

fn any_event_type(rng: &mut StdRng) -> EventType {
    let process = rng.random_range(0..5);
    match rng.random_range(0..10) {
        0..3 => EventType::Call(process, any_call(rng)),
        3..6 => EventType::End(process, any_completion(rng)),
        6 => EventType::Delivered(any_delivery(rng)),
        7 => {
            let stage =
                [FaultStage::Begin, FaultStage::End, FaultStage::Note][rng.random_range(0..3)];
            let fault = ["kill", "partition", "clock"][rng.random_range(0..3)].to_owned();
            EventType::Fault(FaultEvent { fault, stage, detail: any_text(rng) })
        }
        8 => match rng.random_range(0..3) {
            0 => EventType::Healed,
            1 => {
                EventType::Leads { group: rng.random(), node: rng.random(), term: any_number(rng) }
            }
            _ => EventType::Digest {
                group: rng.random(),
                replica: any_number(rng),
                node: any_number(rng),
                index: any_number(rng),
                digest: any_text(rng),
            },
        },
        _ => {
            let state = if rng.random_bool(0.5) {
                FinalState::Pending { due_ms: any_number(rng), occurrence: any_number(rng) }
            } else {
                FinalState::DeadLetter { occurrence: any_number(rng), attempts: rng.random() }
            };
            EventType::Left(FinalTask {
                token: rng.random_bool(0.5).then(|| any_number(rng)),
                task: any_text(rng),
                state,
            })
        }
    }
}

fn any_number(rng: &mut StdRng) -> u64 {
    match rng.random_range(0..4) {
        0 => rng.random(),
        1 => u64::MAX,
        _ => rng.random_range(0..1_000),
    }
}

fn any_text(rng: &mut StdRng) -> String {
    const ALPHABET: [char; 14] =
        ['a', 'Z', '0', ' ', ',', ';', '"', '\\', '\n', '\r', '\t', '\u{1}', 'ä', '🪃'];
    (0..rng.random_range(0..12)).map(|_| ALPHABET[rng.random_range(0..ALPHABET.len())]).collect()
}

fn any_call(rng: &mut StdRng) -> Call {
    let token = any_number(rng);
    let task = any_text(rng);
    match rng.random_range(0..5) {
        0 => Call::Create(Registration {
            token,
            load: ["one-shot", "races", "idempotency"][rng.random_range(0..3)].to_owned(),
            client: any_text(rng),
            due: if rng.random_bool(0.5) {
                Due::In(any_number(rng))
            } else {
                Due::At(any_number(rng))
            },
            every_ms: rng.random_bool(0.5).then(|| any_number(rng)),
            missed: [Missed::Skip, Missed::Once, Missed::All { max: rng.random() }]
                [rng.random_range(0..3)],
            count: rng.random_bool(0.5).then(|| any_number(rng)),
            key: rng.random_bool(0.5).then(|| any_text(rng)),
            attempts: rng.random(),
            refusals: if rng.random_bool(0.5) { u32::MAX } else { 0 },
        }),
        1 => Call::Cancel { token, task },
        2 => Call::Edit {
            token,
            task,
            due_ms: any_number(rng),
            version: rng.random(),
            expected: rng.random_bool(0.5).then(|| any_number(rng)),
        },
        3 => Call::Get { token, task },
        _ => Call::List { client: task },
    }
}

fn any_completion(rng: &mut StdRng) -> Completion {
    let occurrence = any_number(rng);
    let attempt = rng.random();
    let due_ms = any_number(rng);
    Completion::Ok(match rng.random_range(0..10) {
        0 => return Completion::Fail(any_text(rng)),
        1 => return Completion::Unknown(any_text(rng)),
        2 => CallResult::Created { task: any_text(rng), due_ms, duplicate: rng.random() },
        3 => CallResult::Cancelled,
        4 => CallResult::CancelledTooLate { occurrence, attempt },
        5 => CallResult::Edited { due_ms },
        6 => CallResult::EditTooLate { occurrence, attempt },
        7 => CallResult::NotFound,
        8 => CallResult::Found { due_ms, occurrence, attempt, version: rng.random() },
        _ => CallResult::Listed {
            tasks: (0..rng.random_range(0..4)).map(|_| any_text(rng)).collect(),
        },
    })
}

fn any_delivery(rng: &mut StdRng) -> Delivery {
    Delivery {
        token: any_number(rng),
        task: any_text(rng),
        occurrence: any_number(rng),
        attempt: rng.random(),
        version: rng.random(),
        due_ms: any_number(rng),
        fence: Fence { term: any_number(rng), seq: any_number(rng) },
        accepted: rng.random(),
        effect: rng.random_bool(0.5).then(|| rng.random()),
        dead_letter: rng.random(),
        datagram: rng.random(),
    }
}

fn serialize(history: &History, meta: &Meta) -> String {
    let mut bytes = Vec::new();
    write(history, meta, &mut bytes).unwrap();
    String::from_utf8(bytes).unwrap()
}

#[test]
fn history_round_trips() {
    for seed in seed::rounds(300) {
        let history = any_history(*seed, 60);
        let mut rng = seed.rng();
        let settings = (0..*seed % 4).map(|_| (any_text(&mut rng), any_text(&mut rng))).collect();
        let meta = Meta { seed: (*seed % 2 == 0).then_some(*seed), settings };
        let text = serialize(&history, &meta);
        let (decoded, decoded_meta) =
            read(text.as_bytes()).unwrap_or_else(|error| panic!("{error}\n{text}"));
        assert_eq!(decoded.start_ms, history.start_ms);
        for (index, (expected, actual)) in history.events.iter().zip(&decoded.events).enumerate() {
            assert_eq!(expected, actual, "event {index}");
        }
        assert_eq!(decoded.events.len(), history.events.len());
        assert_eq!(decoded_meta, meta);
    }
}

/// Pins the exact format that readers depend on. Any change to it requires a new [`VERSION`].
#[test]
fn file_format_is_stable() {
    let task = || "t".to_owned();
    let event = |at_us, kind| Event { at_us, kind };
    let registration = Registration {
        token: 9,
        load: "recurring".to_owned(),
        client: "c".to_owned(),
        due: Due::In(500),
        every_ms: Some(200),
        missed: Missed::All { max: 3 },
        count: None,
        key: Some("k".to_owned()),
        attempts: 3,
        refusals: 0,
    };
    let fence = Fence { term: 2, seq: u64::MAX };
    let delivery = Delivery {
        token: 9,
        task: task(),
        occurrence: 1,
        attempt: 2,
        version: 1,
        due_ms: 600,
        fence,
        accepted: true,
        effect: None,
        dead_letter: false,
        datagram: false,
    };
    let kill = FaultEvent {
        fault: "kill".to_owned(),
        stage: FaultStage::Begin,
        detail: "node \"2\"".to_owned(),
    };
    let final_task = FinalTask {
        token: None,
        task: task(),
        state: FinalState::DeadLetter { occurrence: 4, attempts: 3 },
    };
    let events = vec![
        event(1, EventType::Call(3, Call::Create(registration))),
        event(
            2,
            EventType::End(
                3,
                Completion::Ok(CallResult::Created { task: task(), due_ms: 600, duplicate: false }),
            ),
        ),
        event(3, EventType::Call(3, Call::Cancel { token: 9, task: task() })),
        event(4, EventType::End(3, Completion::Ok(CallResult::Cancelled))),
        event(5, EventType::Call(3, Call::List { client: "c".to_owned() })),
        event(6, EventType::End(3, Completion::Unknown("no response".to_owned()))),
        event(7, EventType::Delivered(delivery)),
        event(8, EventType::Fault(kill)),
        event(9, EventType::Healed),
        event(10, EventType::Leads { group: 1, node: 2, term: 3 }),
        event(11, EventType::Left(final_task)),
    ];
    let settings = BTreeMap::from([("nodes".to_owned(), "5".to_owned())]);
    let text = serialize(&History { start_ms: 77, events }, &Meta { seed: Some(7), settings });
    let expected = r#"{"version":2,"began_ms":77,"seed":7,"settings":{"nodes":"5"},"events":11}
{"index":0,"at_us":1,"what":{"call":[3,{"create":{"token":9,"load":"recurring","client":"c","due":{"in":500},"every_ms":200,"missed":{"all":{"max":3}},"count":null,"key":"k","attempts":3,"refusals":0}}]}}
{"index":1,"at_us":2,"what":{"end":[3,{"ok":{"created":{"task":"t","due_ms":600,"duplicate":false}}}]}}
{"index":2,"at_us":3,"what":{"call":[3,{"cancel":{"token":9,"task":"t"}}]}}
{"index":3,"at_us":4,"what":{"end":[3,{"ok":"cancelled"}]}}
{"index":4,"at_us":5,"what":{"call":[3,{"list":{"client":"c"}}]}}
{"index":5,"at_us":6,"what":{"end":[3,{"unknown":"no response"}]}}
{"index":6,"at_us":7,"what":{"delivered":{"token":9,"task":"t","occurrence":1,"attempt":2,"version":1,"due_ms":600,"fence":{"term":2,"seq":18446744073709551615},"accepted":true,"effect":null,"dead_letter":false,"datagram":false}}}
{"index":7,"at_us":8,"what":{"fault":{"fault":"kill","stage":"begin","detail":"node \"2\""}}}
{"index":8,"at_us":9,"what":"healed"}
{"index":9,"at_us":10,"what":{"leads":{"group":1,"node":2,"term":3}}}
{"index":10,"at_us":11,"what":{"left":{"token":null,"task":"t","state":{"dead_letter":{"occurrence":4,"attempts":3}}}}}
"#;
    assert_eq!(text, expected);
}

#[test]
fn corruption_is_rejected_with_line_number() {
    let valid_text = serialize(&any_history(1, 3), &Meta::default());
    let lines: Vec<&str> = valid_text.lines().collect();
    let read_error = |text: &[u8]| read(text).unwrap_err().to_string();
    let lines_error = |lines: &[&str]| read_error(lines.join("\n").as_bytes());
    for (error, expected) in [
        (read_error(b""), "line 1 of the history: the file is empty"),
        (
            lines_error(&[lines[0], lines[2]]),
            "line 2 of the history: expected event 0, found event 1",
        ),
        (
            lines_error(&[lines[0], lines[1], &lines[2][..20]]),
            "line 3 of the history: truncated after column 20",
        ),
        (lines_error(&lines[..3]), "the history is truncated after line 3, with 2 of 3 events"),
        (
            lines_error(&[&lines[..], &lines[3..]].concat()),
            "line 5 of the history: the header declares only 3 events",
        ),
        (lines_error(&lines[1..]), "line 1 of the history: missing field `version`, at column"),
        (
            read_error(br#"{"version":3,"new":true}"#),
            "line 1 of the history: unsupported format version 3; this program reads version 2",
        ),
        (read_error(br#"{"version":2,"#), "line 1 of the history: truncated after column 13"),
        (
            read_error(br#"{"version":2,"began_ms":-1}"#),
            "line 1 of the history: invalid value: integer `-1`, expected u64, at column 26",
        ),
        (read_error(b"{:began-ms 1}"), "line 1 of the history: key must be a string, at column 2"),
        (
            read_error(b"{\"version\":2,\"\xff\":1}"),
            "line 1 of the history: invalid unicode code point, at column",
        ),
        (
            read_error(
                br#"{"version":2,"began_ms":1,"seed":null,"settings":{},"events":0,"more":1}"#,
            ),
            "unknown field `more`",
        ),
    ] {
        assert!(error.contains(expected), "'{error}' does not contain '{expected}'");
    }
}

/// Simulates a killed writer. Truncation at any offset is rejected, and the error names the last
/// line.
#[test]
fn truncated_history_is_rejected() {
    let valid_text = serialize(&any_history(2, 12), &Meta::default());
    for length in 0..valid_text.len() - 1 {
        let truncated = &valid_text.as_bytes()[..length];
        let lines =
            truncated.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).count().max(1);
        let error = read(truncated).expect_err("a truncated history must be rejected").to_string();
        let expected = [format!("line {lines} of"), format!("line {lines}, with")];
        assert!(
            expected.iter().any(|expected| error.contains(expected)),
            "{length} bytes: {error}"
        );
    }
    // A file that lacks only the final newline is valid.
    assert!(read(valid_text.trim_end().as_bytes()).is_ok());
}

/// Whichever byte is corrupted, reading returns an error or a history and never panics.
#[test]
fn random_corruption_never_panics() {
    let seed = seed::one();
    let mut rng = seed.rng();
    let valid_text = serialize(&any_history(*seed, 12), &Meta::default());
    let mut rejected = 0;
    for _ in 0..3_000 {
        let mut corrupted = valid_text.clone().into_bytes();
        let offset = rng.random_range(0..corrupted.len());
        match rng.random_range(0..3) {
            0 => drop(corrupted.remove(offset)),
            1 => corrupted.truncate(offset),
            _ => corrupted[offset] = b" \"}:9\\u\xff"[rng.random_range(0..8)],
        }
        rejected += usize::from(read(&corrupted[..]).is_err());
    }
    assert!(rejected > 1_000, "only {rejected} of 3000 corruptions were detected");
}

#[test]
fn job_history_round_trips() {
    let history = crate::check::work::fixtures::example();
    assert_eq!(read(serialize(&history, &Meta::default()).as_bytes()).unwrap().0, history);
}
