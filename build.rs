//! Links the C++ standard library statically if `BOOMERANG_STATIC_LIBSTDCXX` is 1, as in
//! `make dist`. The server otherwise needs a libstdc++ as new as the compiler of RocksDB.

use std::error::Error;
use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

const LIBRARY: &str = "libstdc++.a";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-env-changed=BOOMERANG_STATIC_LIBSTDCXX");
    println!("cargo::rerun-if-env-changed=CXX");
    if env::var("BOOMERANG_STATIC_LIBSTDCXX").as_deref() != Ok("1")
        || env::var("CARGO_CFG_TARGET_OS")? != "linux"
    {
        return Ok(());
    }
    let compiler = env::var("CXX").unwrap_or_else(|_| "c++".to_owned());
    let output = Command::new("sh")
        .arg("-c")
        .arg(format!("{compiler} -print-file-name={LIBRARY}"))
        .output()?;
    // `librocksdb-sys` passes `-lstdc++`, so `-static-libstdc++` has no effect. The linker takes the
    // archive instead if it comes first in the search path.
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::copy(String::from_utf8(output.stdout)?.trim(), out.join(LIBRARY)).map_err(|error| {
        format!("cannot copy the {LIBRARY} of {compiler}: {error}; install the static C++ library")
    })?;
    println!("cargo::rustc-link-search=native={}", out.display());
    Ok(())
}
