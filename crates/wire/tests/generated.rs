//! Checks that the files in `src/generated` match `proto/`. Needs `protoc`, which `make setup`
//! installs.

use std::fs;
use std::path::Path;

/// Set this environment variable to regenerate the files instead of comparing them.
const UPDATE: &str = "UPDATE_PROTO";

#[test]
fn generated_code_is_up_to_date() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let proto = root.join("../../proto");
    let out_dir = tempfile::tempdir().unwrap();
    let builder = tonic_prost_build::configure()
        // Use reference-counted bytes, so that a batch is decoded without copying each payload.
        .bytes(".")
        // Few tasks have a timetable or job, and storing it inline would make every request larger.
        .boxed(".boomerang.Task.timetable")
        .boxed(".boomerang.Task.job")
        .boxed(".boomerang.TaskDetails.timetable")
        .client_mod_attribute(".", "#[cfg(feature = \"grpc\")]")
        .server_mod_attribute(".", "#[cfg(feature = \"grpc\")]")
        .emit_rerun_if_changed(false)
        .out_dir(out_dir.path());
    let files =
        ["api.proto", "callback.proto", "client.proto", "peer.proto"].map(|name| proto.join(name));
    let includes = [proto];
    // The services of api.proto need no generated servers; see `boomerang_wire::methods`. The
    // second pass adds the servers of the other files.
    builder
        .clone()
        .build_server(false)
        .file_descriptor_set_path(out_dir.path().join("description.bin"))
        .compile_protos(&files, &includes)
        .and_then(|()| builder.compile_protos(&files[1..], &includes))
        .expect("protoc must be installed and the .proto files valid");
    let mut names = Vec::new();
    for file in fs::read_dir(out_dir.path()).unwrap() {
        let name = file.unwrap().file_name().into_string().unwrap();
        let committed = root.join("src/generated").join(&name);
        let generated = fs::read(out_dir.path().join(&name)).unwrap();
        if std::env::var_os(UPDATE).is_some() {
            fs::write(&committed, generated).unwrap();
        } else {
            let current = fs::read(&committed).unwrap_or_default();
            assert!(
                current == generated,
                "src/generated/{name} is out of date; run {UPDATE}=1 cargo test -p boomerang-wire"
            );
        }
        names.push(name);
    }
    names.sort();
    assert_eq!(names, ["boomerang.peer.rs", "boomerang.rs", "boomerang.v1.rs", "description.bin"]);
}
