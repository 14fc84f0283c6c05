//! Bulk changes to the tasks, jobs, runs or dead letters that match a filter.

use boomerang_core::Invalid;
use boomerang_wire::proto::StartBulkChangeRequest;
use boomerang_wire::proto::bulk_change::Action;
use boomerang_wire::proto::start_bulk_change_request::Filter;
use serde::Deserialize;

use crate::json::object;
use crate::{DeadLetterFilter, JobFilter, RunFilter, TaskFilter, ToSchema};

/// Declares the request for one kind of item. `$convert` turns its filter into a [`Filter`]. Any
/// further flags are copied into the message.
macro_rules! bulk_request {
    ($(#[$($doc:tt)*])* $name:ident, $filter:ident, $convert:expr $(, $(#[$($flag_doc:tt)*])* $flag:ident)*) => {
        $(#[$($doc)*])*
        #[derive(Debug, Default, Deserialize, ToSchema)]
        #[serde(deny_unknown_fields)]
        #[schema(example = json!({"filter": {"label": ["team=blue"]}, "dry_run": true}))]
        pub struct $name {
            #[serde(default, deserialize_with = "object")]
            pub filter: $filter,
            /// Allow an empty filter, which selects all items that the caller may change
            #[serde(default)]
            pub all: bool,
            /// Count the matching items without changing them. The count is reported in `found`
            #[serde(default)]
            pub dry_run: bool,
            $(
                $(#[$($flag_doc)*])*
                #[serde(default)]
                pub $flag: bool,
            )*
        }

        impl $name {
            pub fn into_message(self, action: Action) -> Result<StartBulkChangeRequest, Invalid> {
                self.filter.check_not_empty().map_err(|error| error.within("filter"))?;
                let convert: fn($filter) -> Result<Filter, Invalid> = $convert;
                Ok(StartBulkChangeRequest {
                    action: action.into(),
                    filter: Some(convert(self.filter).map_err(|error| error.within("filter"))?),
                    all: self.all,
                    dry_run: self.dry_run,
                    $($flag: self.$flag,)*
                    ..Default::default()
                })
            }
        }
    };
}

bulk_request! {
    /// Request to apply an action to all tasks that match a filter
    TaskBulkRequest, TaskFilter, |filter| Ok(Filter::Tasks(filter.into_message()))
}

bulk_request! {
    /// Request to apply an action to all jobs that match a filter
    JobBulkRequest, JobFilter, |filter| Ok(Filter::Jobs(filter.into_message())),
    /// In a retry, include the jobs that have `may_be_undone`
    force
}

bulk_request! {
    /// Request to apply an action to all runs that match a filter
    RunBulkRequest, RunFilter, |filter| Ok(Filter::Runs(filter.into_message()))
}

bulk_request! {
    /// Request to apply an action to all dead letters that match a filter
    DeadLetterBulkRequest, DeadLetterFilter, |filter| match filter.cursor {
        Some(_) => Err(Invalid::new("cursor", "applies only to a list; use failed_after instead")),
        None => filter.into_list_request().map(Filter::DeadLetters),
    }
}
