//! Compiles `proto/` into the messages, gRPC stubs and descriptors of `boomerang-wire`. Needs
//! `protoc`, which `make setup` installs.

use std::path::Path;
use std::{fs, io};

use crate::GeneratedFile;

const OUTPUT_DIR: &str = "crates/wire/src/generated";

pub fn generate(root: &Path) -> io::Result<Vec<GeneratedFile>> {
    let proto = root.join("proto");
    let out_dir = tempfile::tempdir()?;
    let builder = tonic_prost_build::configure()
        // Use reference-counted bytes, so that a batch is decoded without copying each payload.
        .bytes(".")
        // Few tasks have a timetable or job, and storing it inline would make every request larger.
        .boxed(".boomerang.Task.timetable")
        .boxed(".boomerang.Task.job")
        .boxed(".boomerang.Detail.invalid")
        .boxed(".boomerang.TaskDetails.timetable")
        .client_mod_attribute(".", "#[cfg(feature = \"grpc\")]")
        .server_mod_attribute(".", "#[cfg(feature = \"grpc\")]")
        .emit_rerun_if_changed(false)
        .out_dir(out_dir.path());
    let sources =
        ["api.proto", "callback.proto", "client.proto", "peer.proto"].map(|name| proto.join(name));
    let includes = [proto];
    // The services of api.proto need no generated servers; see `boomerang_wire::methods`. The
    // second pass adds the servers of the other files.
    builder
        .clone()
        .build_server(false)
        .file_descriptor_set_path(out_dir.path().join("description.bin"))
        .compile_protos(&sources, &includes)?;
    builder.compile_protos(&sources[1..], &includes)?;

    let mut files = Vec::new();
    for entry in fs::read_dir(out_dir.path())? {
        let entry = entry?;
        let path = Path::new(OUTPUT_DIR).join(entry.file_name());
        files.push(GeneratedFile { path, content: fs::read(entry.path())? });
    }
    Ok(files)
}
