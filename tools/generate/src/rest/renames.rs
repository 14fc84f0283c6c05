//! Writes the table with which validation errors get the REST names of their fields.

use std::collections::{BTreeMap, BTreeSet};

use prost_reflect::MessageDescriptor;

use super::declarations::{Api, Location, RestType};
use super::fields::{Field, Kind, Shape, represents};
use super::operations;

/// A protobuf path and its REST path. Both are relative to the message that has the field, because
/// an error does not always start at the root of the request.
type Rename = (String, String);

pub fn module(api: &Api) -> String {
    let common = common_renames(api);
    let rpcs = api.pool.services().filter(|service| service.package_name() == "boomerang.v1");
    let rpcs = rpcs.flat_map(|service| service.methods().collect::<Vec<_>>());
    let requests: BTreeMap<_, _> =
        rpcs.map(|rpc| (rpc.input().name().to_owned(), rpc.input())).collect();
    let mut by_request = String::new();
    for (name, request) in requests {
        let mut renames = request_renames(api, &request);
        renames.retain(|from, to| {
            common.get(from).map_or(from.trim_end_matches("_ms"), String::as_str) != to
        });
        if !renames.is_empty() {
            by_request += &format!("({name:?}, &{:?}),\n", Vec::from_iter(renames));
        }
    }
    format!(
        "/// Pairs of a protobuf path and a REST path.
        type Renames = &'static [(&'static str, &'static str)];

        pub(crate) const COMMON: Renames = &{:?};

        /// The exceptions to [`COMMON`] and to the removal of `_ms`, by the name of the request.
        pub(crate) const BY_REQUEST: &[(&str, Renames)] = &[{by_request}];",
        Vec::from_iter(common)
    )
}

/// The fields that an `{id}` in a route stands for.
fn id_renames(api: &Api) -> impl Iterator<Item = Rename> {
    let paths = api.types.iter().filter(|it| it.location == Location::Path);
    let ids = paths.flat_map(|path| api.fields(path)).filter(|field| field.name == "id");
    ids.filter_map(|field| Some((field.options.text("from")?, field.name)))
}

/// The conventions and the IDs. A name that REST also uses is left out, because the errors of
/// REST's own validation are translated with this table too.
fn common_renames(api: &Api) -> BTreeMap<String, String> {
    let requests = api.types.iter().filter(|it| it.is_request());
    let rest_names: BTreeSet<_> =
        requests.flat_map(|it| api.fields(it)).map(|it| it.name).collect();
    let ids = id_renames(api).filter(|(from, _)| !rest_names.contains(from));
    let conventions = [("client_id", "client"), ("next_token", "cursor")];
    conventions.into_iter().map(|(from, to)| (from.into(), to.into())).chain(ids).collect()
}

/// If REST types disagree on a name, the request's own type decides, or else the first declared.
fn request_renames(api: &Api, request: &MessageDescriptor) -> BTreeMap<String, String> {
    let mut nested = BTreeSet::new();
    collect_messages(request, &mut nested);
    let is_nested = |message: &MessageDescriptor| nested.contains(message.full_name());
    let types = api.types.iter().filter(|it| it.request.as_ref().is_some_and(is_nested));
    let mut types: Vec<_> = types.collect();
    types.sort_by_key(|it| it.request.as_ref() != Some(request));
    let mut renames: Vec<Rename> = types.iter().flat_map(|it| type_renames(api, it)).collect();
    for (message, input) in operations::inputs(api) {
        if input.request.is_some() || !is_nested(&message) {
            continue;
        }
        for field in api.fields(input).into_iter().filter(|it| !it.options.has("qualify_with")) {
            let target =
                message.fields().find(|it| represents(&field.name, &field.options, it, true));
            renames.extend(target.map(|target| (target.name().to_owned(), field.name)));
        }
    }
    // For the hand-written handlers, whose parameters are not declared.
    renames.extend(id_renames(api).filter(|(from, _)| request.get_field_by_name(from).is_some()));
    // Reversed, so that the first entry for a name wins.
    renames.into_iter().rev().collect()
}

fn collect_messages(message: &MessageDescriptor, found: &mut BTreeSet<String>) {
    if found.insert(message.full_name().to_owned()) {
        for nested in message.fields().filter_map(|field| field.kind().as_message().cloned()) {
            collect_messages(&nested, found);
        }
    }
}

fn type_renames(api: &Api, owner: &RestType) -> Vec<Rename> {
    let declared = owner.options.list("renames").into_iter().map(|rename| {
        let (from, to) = rename.split_once('=').expect("a rename has the form PROTOBUF=REST");
        (from.to_owned(), to.to_owned())
    });
    let mut renames: Vec<_> = declared.collect();
    renames.extend(api.fields(owner).iter().flat_map(field_renames));
    // The fields of an included type lose the name of the field that holds its message.
    if let Some(included) = owner.options.text("include").map(|name| api.type_named(&name))
        && let Some((outer, inner)) = owner.request.as_ref().zip(included.request.as_ref())
        && let Some(holder) = operations::field_of_type(outer, inner)
    {
        let same_name = api.fields(included).into_iter().map(|it| (it.name.clone(), it.name));
        for (from, to) in type_renames(api, included).into_iter().chain(same_name) {
            renames.push((format!("{}.{from}", holder.name()), to));
        }
    }
    renames
}

fn field_renames(field: &Field) -> Vec<Rename> {
    let Some(source) = &field.source else { return Vec::new() };
    let segments = source.parents.iter().chain([&source.field]).map(|it| it.name());
    let path = segments.collect::<Vec<_>>().join(".");
    let mut paths = vec![path.clone()];
    // A plain value can stand for a whole message, as `dead_letters` does for `dlq.destination`.
    if let (Kind::Text, Shape::Single) = (&field.kind, field.shape)
        && let Some(message) = source.field.kind().as_message()
    {
        paths.extend(message.fields().map(|inner| format!("{path}.{}", inner.name())));
    }
    paths.into_iter().map(|path| (path, field.name.clone())).collect()
}
