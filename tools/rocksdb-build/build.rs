//! Compiles the RocksDB sources vendored in `librocksdb-sys` as a unity build, in which each
//! translation unit includes many source files.
//!
//! That crate's own build script compiles about 350 files separately and spends most of its time
//! parsing the same headers again. `.cargo/config.toml` disables that script by setting
//! `ROCKSDB_LIB_DIR` to a placeholder. If the variable has any other value or is unset, this script
//! does nothing and `librocksdb-sys` behaves as usual.
//!
//! The library is cached in `$XDG_CACHE_HOME/boomerang/rocksdb` by version, compiler and flags, so
//! it survives `cargo clean` and is shared between clones. The cache can be deleted at any time.

use std::error::Error;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{env, thread};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const PLACEHOLDER: &str = "boomerang-rocksdb-build";
const LIBRARY: &str = "librocksdb.a";
/// Compiled instead of RocksDB's `util/crc32c.cc`.
const CRC32C_SOURCE: &str = include_str!("crc32c.cc");
/// Number of translation units. Fewer units compile faster but need more memory each.
const UNITS: usize = 8;
/// Must match what `librocksdb-sys` defines on 64-bit systems with the `lz4` feature.
const DEFINES: &[&str] = &[
    "HAVE_ALIGNED_NEW",
    "HAVE_UINT128_EXTENSION",
    "LZ4",
    "NDEBUG",
    "ROCKSDB_LIB_IO_POSIX",
    "ROCKSDB_PLATFORM_POSIX",
];
const LINUX_DEFINES: &[&str] = &[
    "OS_LINUX",
    "ROCKSDB_AUXV_GETAUXVAL_PRESENT",
    "ROCKSDB_FALLOCATE_PRESENT",
    "ROCKSDB_RANGESYNC_PRESENT",
    "ROCKSDB_SCHED_GETCPU_PRESENT",
];
/// `librocksdb-sys` omits `HAVE_FULLFSYNC`. Without it, a sync does not flush the drive's cache.
const MACOS_DEFINES: &[&str] = &["HAVE_FULLFSYNC", "OS_MACOSX"];
/// Rust target features, and the compiler flag that lets RocksDB use them.
const CPU_FLAGS: &[(&[&str], &str)] = &[
    (&["sse4.2"], "-msse4.2"),
    (&["pclmulqdq"], "-mpclmul"),
    (&["avx2", "pclmulqdq"], "-mavx2"),
    (&["crc", "aes"], "-march=armv8-a+crc+aes+crypto"),
];

fn main() -> Result<()> {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if env::var("ROCKSDB_LIB_DIR").as_deref() != Ok(PLACEHOLDER) {
        return Ok(());
    }
    let sources = PathBuf::from(env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?);
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let library = out.join(LIBRARY);
    let build = configure()?;

    let cache = CacheEntry::lock(&cache_key(&build, &sources)?);
    if !cache.as_ref().is_ok_and(|entry| entry.load(&library).is_ok()) {
        compile(build, &sources, &out)?;
        if let Err(error) = cache.and_then(|entry| entry.store(&library)) {
            println!(
                "cargo::warning=cannot cache RocksDB: {error}; set XDG_CACHE_HOME to a writable \
                 directory"
            );
        }
    }
    println!("cargo::rustc-link-search=native={}", out.display());
    // `rocksdb` does not depend on this crate, so the linker may see this archive before the code
    // that uses it. `+whole-archive` keeps the linker from dropping the symbols as unused.
    // `librocksdb-sys` links the system's C++ library.
    println!("cargo::rustc-link-lib=static:+whole-archive=rocksdb");
    Ok(())
}

/// Sets all flags except include paths, which differ between clones and are not in the cache key.
fn configure() -> Result<cc::Build> {
    let mut build = cc::Build::new();
    build.cpp(true).std("c++20").flag("-include").flag("cstdint").flag("-w");
    if env::var("OPT_LEVEL")? == "0" {
        // -Og compiles as fast as -O0, and 30% faster than -O1, but cannot force-inline xxHash.
        build.opt_level_str("g").define("XXH_NO_INLINE_HINTS", "1");
    } else {
        build.opt_level(3);
    }
    build.debug(false).cargo_metadata(false);
    for name in DEFINES.iter().chain(os_defines()?) {
        build.define(name, None);
    }
    let features = env::var("CARGO_CFG_TARGET_FEATURE").unwrap_or_default();
    for (required, flag) in CPU_FLAGS {
        if required.iter().all(|name| features.split(',').any(|feature| feature == *name)) {
            build.flag(flag);
        }
    }
    for name in ["CXX", "CXXFLAGS"] {
        println!("cargo::rerun-if-env-changed={name}");
    }
    Ok(build)
}

fn os_defines() -> Result<&'static [&'static str]> {
    let is_64_bit = env::var("CARGO_CFG_TARGET_POINTER_WIDTH")? == "64";
    match env::var("CARGO_CFG_TARGET_OS")?.as_str() {
        "linux" if is_64_bit => Ok(LINUX_DEFINES),
        "macos" => Ok(MACOS_DEFINES),
        _ => {
            Err("the bundled RocksDB build needs 64-bit Linux or macOS; set ROCKSDB_LIB_DIR to a \
                  directory with librocksdb"
                .into())
        }
    }
}

fn cache_key(build: &cc::Build, sources: &Path) -> Result<String> {
    let compiler = build.try_get_compiler()?;
    let version = compiler.to_command().arg("--version").output();
    let version = version.map_err(|error| {
        format!("cannot run {}: {error}; run `make setup`", compiler.path().display())
    })?;
    let mut hasher = DefaultHasher::new();
    (include_str!("build.rs"), CRC32C_SOURCE).hash(&mut hasher);
    // The manifest contains the version of the crate and of RocksDB.
    (fs::read(sources.join("Cargo.toml"))?, env::var("TARGET")?, version.stdout, compiler.args())
        .hash(&mut hasher);
    Ok(format!("{:016x}", hasher.finish()))
}

fn compile(mut build: cc::Build, sources: &Path, out: &Path) -> Result<()> {
    let work = out.join("units");
    if work.exists() {
        fs::remove_dir_all(&work)?;
    }
    fs::create_dir(&work)?;
    fs::write(work.join("crc32c.cc"), CRC32C_SOURCE)?;
    let list = fs::read_to_string(sources.join("rocksdb_lib_sources.txt"))?;
    // The crate ships a generated build_version.cc in its root directory.
    let files: Vec<_> = list
        .split_whitespace()
        .map(|file| file.replace("util/build_version.cc", "build_version.cc"))
        .map(|file| file.replace("util/crc32c.cc", "crc32c.cc"))
        .collect();
    for (index, files) in files.chunks(files.len().div_ceil(UNITS)).enumerate() {
        let unit = work.join(format!("unit{index}.cc"));
        fs::write(
            &unit,
            files.iter().map(|file| format!("#include \"{file}\"\n")).collect::<String>(),
        )?;
        build.file(unit);
    }
    build.includes(
        ["rocksdb/include", "rocksdb", "rocksdb/third-party/gtest-1.8.1/fused-src", "."]
            .map(|dir| sources.join(dir)),
    );
    build.include(env::var("DEP_LZ4_INCLUDE")?).out_dir(&work);

    thread::scope(|scope| {
        // Dropping `_running` at the end of this closure stops the progress thread.
        let (_running, finished) = mpsc::channel();
        scope.spawn(|| report_progress(&work, finished));
        build.try_compile("rocksdb")
    })?;
    fs::rename(work.join(LIBRARY), out.join(LIBRARY))?;
    Ok(fs::remove_dir_all(work)?)
}

/// Writes to the terminal, if there is one, because Cargo captures the output of build scripts.
fn report_progress(work: &Path, finished: mpsc::Receiver<()>) -> io::Result<()> {
    let mut terminal = File::options().write(true).open("/dev/tty")?;
    let started = Instant::now();
    while finished.recv_timeout(Duration::from_secs(20)) == Err(RecvTimeoutError::Timeout) {
        let done = fs::read_dir(work)?
            .flatten()
            .filter(|file| file.path().extension() == Some("o".as_ref()))
            .count();
        // The escape sequence erases Cargo's progress bar.
        writeln!(
            terminal,
            "\r\x1b[K   Compiling RocksDB: {done} of {UNITS} units done after {} s",
            started.elapsed().as_secs()
        )?;
    }
    Ok(())
}

/// A locked cache directory. A concurrent build, such as rust-analyzer's, waits for the lock and
/// then reuses the cached library.
struct CacheEntry {
    dir: PathBuf,
    _lock: File,
}

impl CacheEntry {
    fn lock(key: &str) -> io::Result<Self> {
        let root = env::var_os("XDG_CACHE_HOME").map(PathBuf::from).filter(|dir| dir.is_absolute());
        let root = root
            .or_else(|| Some(env::home_dir()?.join(".cache")))
            .ok_or(io::ErrorKind::NotFound)?;
        let dir = root.join("boomerang/rocksdb").join(key);
        fs::create_dir_all(&dir)?;
        let lock = File::open(&dir)?;
        lock.lock()?;
        Ok(Self { dir, _lock: lock })
    }

    fn load(&self, library: &Path) -> io::Result<u64> {
        fs::copy(self.dir.join(LIBRARY), library)
    }

    /// Atomic, so that an interrupted build never leaves a truncated library in the cache.
    fn store(&self, library: &Path) -> io::Result<()> {
        let partial = self.dir.join("partial");
        fs::copy(library, &partial)?;
        File::open(&partial)?.sync_all()?;
        fs::rename(partial, self.dir.join(LIBRARY))
    }
}
