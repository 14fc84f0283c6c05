//! `boomtool search`.

use super::display::{join, name_of, non_empty, printable, row, why_text};
use super::output::note;
use super::{Context, ToolError};
use boomerang_client::api::{SearchQuery, SearchResult};

const TITLES: &[&str] = &["KIND", "ID", "TIME", "STATE", "NAME", "KEY", "WHY"];

pub(super) async fn run(
    text: String,
    limit: Option<u32>,
    context: &Context,
) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let found = client.search(SearchQuery { q: text, limit }).await?;
    context.output.rows(TITLES, &found.results, result_row)?;
    for gap in found.incomplete {
        let kind = name_of(gap.kind).replace('_', " ");
        note(&format!("warning: more {kind}s may match: {}", printable(&gap.reason)));
    }
    Ok(())
}

fn result_row(result: &SearchResult) -> Vec<String> {
    let cancelled = non_empty(&result.cancelled_by).map(|client| format!("cancelled by {client}"));
    let why = why_text(result.waiting_on.as_ref(), &result.error);
    row![
        name_of(result.kind),
        result.id,
        result.at,
        result.state,
        result.name,
        result.key,
        join([cancelled.as_deref(), non_empty(&why)], "; "),
    ]
}
