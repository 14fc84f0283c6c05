//! The wheel's row. The tool is built without the server, so `src/wheel/benches/wheel.rs` measures it, and its lines are read here.

use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

use super::goals::MILLION;
use super::results::Sheet;
use boomtool::ToolError;

const TIMES: [&str; 3] = ["insert_ns", "cancel_ns", "expire_ns"];

pub(super) async fn measure(program: &Path, sheet: &mut Sheet<'_>) -> Result<(), ToolError> {
    sheet.tell("the wheel");
    let mut command = Command::new(program);
    command.args(["--timers", &sheet.args.scaled(MILLION).to_string()]).stderr(Stdio::inherit());
    let output = tokio::task::spawn_blocking(move || command.output()).await.expect("waiting does not panic");
    let output = output.map_err(|error| ToolError::Undone(format!("cannot start {}: {error}", program.display())))?;
    let lines: Vec<Value> =
        serde_json::Deserializer::from_slice(&output.stdout).into_iter().map_while(Result::ok).collect();
    let read = read(&lines, sheet);
    sheet.attach("wheel", lines.into());
    if !output.status.success() {
        return Err(ToolError::Undone(format!("its bench ended with {}", output.status)));
    }
    read.ok_or_else(|| ToolError::Undone("its bench did not print the figures of our wheel and a rival".into()))
}

fn read(lines: &[Value], sheet: &mut Sheet<'_>) -> Option<()> {
    let (ours, rivals): (Vec<_>, Vec<_>) = lines.iter().partition(|line| line["structure"] == "boomerang");
    let ours = ours.first()?;
    sheet.put("wheel_bytes_per_timer", ours["bytes_per_timer"].as_f64()?);
    let mut worst = 0f64;
    for name in TIMES {
        let time = ours[name].as_f64()?;
        sheet.put(&format!("wheel_{name}"), time);
        worst = worst.max(time / rivals.iter().filter_map(|rival| rival[name].as_f64()).reduce(f64::min)?);
    }
    sheet.put("wheel_over_rivals", worst);
    Some(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::results::tests::args;
    use super::*;

    #[test]
    fn one_rival_that_is_faster_at_one_thing_is_a_miss() {
        let line = |name, ns| json!({ "structure": name, "insert_ns": 9, "cancel_ns": ns, "expire_ns": 9, "bytes_per_timer": 9 });
        let args = args("--nodes 1");
        let mut sheet = Sheet::new(&args, Default::default());
        read(&[line("slow", 500), line("boomerang", 90), line("lazy", 60)], &mut sheet).unwrap();
        let text = sheet.markdown();
        assert!(text.contains("cancel, ns | 90 |") && text.contains("three | 1.5 **missed** |"), "{text}");
    }
}
