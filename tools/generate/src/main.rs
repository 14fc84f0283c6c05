//! Writes the generated Rust code that is committed to the repository. Run it with
//! `cargo run -p boomerang-generate`, or use `make generate` to update all generated files.

mod protobuf;
mod rest;

use std::path::{Path, PathBuf};
use std::{fs, io};

/// The root of the repository.
const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

struct GeneratedFile {
    /// Relative to the root of the repository.
    path: PathBuf,
    content: Vec<u8>,
}

/// Generates all files, and returns those whose copy in the repository differs or is missing.
fn stale_files(root: &Path) -> io::Result<Vec<GeneratedFile>> {
    let mut files = protobuf::generate(root)?;
    files.extend(rest::generate(root)?);
    files.retain(|file| !fs::read(root.join(&file.path)).is_ok_and(|old| old == file.content));
    Ok(files)
}

fn main() -> io::Result<()> {
    let root = Path::new(ROOT);
    // Rewriting an unchanged file would make Cargo rebuild everything that depends on it.
    for file in stale_files(root)? {
        let path = root.join(&file.path);
        fs::create_dir_all(path.parent().expect("the path is inside the repository"))?;
        fs::write(path, file.content)?;
        println!("updated {}", file.path.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn committed_files_are_up_to_date() {
        let files = stale_files(Path::new(ROOT)).unwrap();
        let paths: Vec<_> = files.iter().map(|file| &file.path).collect();
        assert!(paths.is_empty(), "{paths:?} are out of date; run `make generate`");
    }
}
