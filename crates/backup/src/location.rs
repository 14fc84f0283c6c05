//! One interface to local directories and S3 prefixes.

use std::io;
use std::path::{Path, PathBuf};

use url::{ParseError, Url};

use crate::manifest::{MANIFEST_FILE, MANIFEST_TEMP_FILE, is_chunk_name};
use crate::{BackupError, local, s3};

/// The directory of a repository or of a backup.
#[derive(Clone)]
pub(crate) struct Location {
    /// Has no trailing slash.
    pub(crate) url: String,
    backend: Backend,
}

#[derive(Clone)]
enum Backend {
    Local(PathBuf),
    S3(s3::Prefix),
}

/// The names in a directory, in no particular order.
#[derive(Default)]
pub(crate) struct Listing {
    pub(crate) directories: Vec<String>,
    pub(crate) files: Vec<String>,
}

impl Location {
    /// Errors do not repeat `text`, because a mistaken URL may contain credentials.
    pub(crate) fn parse(text: &str, environment: &[(String, String)]) -> Result<Self, String> {
        const FORMS: &str = "must be a path, file:///DIRECTORY or s3://BUCKET/PREFIX";
        let url = match Url::parse(text) {
            Ok(url) if text.contains("://") => url,
            Err(ParseError::RelativeUrlWithoutBase) => {
                let path = std::path::absolute(text).map_err(|_| FORMS)?;
                Url::from_file_path(path).map_err(|()| FORMS)?
            }
            _ => return Err(FORMS.to_owned()),
        };
        let has_credentials = !url.username().is_empty() || url.password().is_some();
        if has_credentials || url.query().is_some() || url.fragment().is_some() {
            return Err("must not contain credentials, '?' or '#'; use AWS_* variables".to_owned());
        }
        let backend = match url.scheme() {
            "file" => Backend::Local(url.to_file_path().map_err(|()| FORMS)?),
            "s3" => Backend::S3(s3::Prefix::open(&url, environment)?),
            _ => return Err(FORMS.to_owned()),
        };
        let url = url.as_str();
        Ok(Self { url: url.strip_suffix('/').unwrap_or(url).to_owned(), backend })
    }

    pub(crate) fn is_local(&self) -> bool {
        matches!(self.backend, Backend::Local(_))
    }

    /// The last segment of the path.
    pub(crate) fn name(&self) -> &str {
        self.url.rsplit('/').next().unwrap_or_default()
    }

    pub(crate) fn child(&self, name: &str) -> Self {
        let backend = match &self.backend {
            Backend::Local(dir) => Backend::Local(dir.join(name)),
            Backend::S3(prefix) => Backend::S3(prefix.child(name)),
        };
        Self { url: format!("{}/{name}", self.url), backend }
    }

    /// `name` is a file in this directory, or empty for the directory itself.
    fn error(&self, verb: &'static str, name: &str, reason: String) -> BackupError {
        let url = if name.is_empty() { self.url.clone() } else { format!("{}/{name}", self.url) };
        BackupError::Storage { verb, url, reason }
    }

    /// Creates the directory and its parents. With `must_be_new`, fails if it exists.
    pub(crate) async fn create(&self, must_be_new: bool) -> Result<(), BackupError> {
        let result = match &self.backend {
            Backend::Local(dir) if must_be_new => blocking(dir, local::create_new_dir).await,
            Backend::Local(dir) => blocking(dir, local::ensure_dir).await,
            Backend::S3(_) => Ok(()),
        };
        result.map_err(|reason| self.error("create", "", reason))
    }

    pub(crate) async fn list(&self) -> Result<Listing, BackupError> {
        let result = match &self.backend {
            Backend::Local(dir) => blocking(dir, local::list).await,
            Backend::S3(prefix) => prefix.list().await,
        };
        result.map_err(|reason| self.error("list", "", reason))
    }

    /// Returns `None` if the file does not exist. Fails if it is larger than `bytes_max`.
    pub(crate) async fn read(
        &self,
        name: &str,
        bytes_max: usize,
    ) -> Result<Option<Vec<u8>>, BackupError> {
        let result = match &self.backend {
            Backend::Local(dir) => {
                blocking(&dir.join(name), move |path| local::read(path, bytes_max)).await
            }
            Backend::S3(prefix) => prefix.read(name, bytes_max).await,
        };
        result.map_err(|reason| self.error("read", name, reason))
    }

    pub(crate) async fn write_chunk(&self, name: &str, bytes: Vec<u8>) -> Result<(), BackupError> {
        let result = match &self.backend {
            Backend::Local(dir) => {
                blocking(&dir.join(name), move |path| local::write_new(path, &bytes)).await
            }
            Backend::S3(prefix) => prefix.write(name, bytes).await,
        };
        result.map_err(|reason| self.error("write", name, reason))
    }

    /// Completes the backup in this directory. After an error, the manifest may or may not exist.
    pub(crate) async fn write_manifest(&self, bytes: Vec<u8>) -> Result<(), BackupError> {
        let result = match &self.backend {
            Backend::Local(dir) => {
                blocking(dir, move |dir| local::write_manifest(dir, &bytes)).await
            }
            Backend::S3(prefix) => prefix.write_new(MANIFEST_FILE, bytes).await,
        };
        result.map_err(|reason| self.error("write", MANIFEST_FILE, reason))
    }

    /// Deletes the backup in this directory, starting with its manifest. Other files remain.
    pub(crate) async fn delete_backup(&self) -> Result<(), BackupError> {
        let mut files = self.list().await?.files;
        let has_manifest = files.iter().any(|name| name == MANIFEST_FILE);
        files.retain(|name| is_chunk_name(name) || name == MANIFEST_TEMP_FILE);
        if has_manifest {
            self.delete(vec![MANIFEST_FILE.to_owned()]).await?;
        }
        // A local directory is deleted with its last file.
        if has_manifest && files.is_empty() { Ok(()) } else { self.delete(files).await }
    }

    async fn delete(&self, names: Vec<String>) -> Result<(), BackupError> {
        let result = match &self.backend {
            Backend::Local(dir) => blocking(dir, move |dir| local::delete(dir, &names)).await,
            Backend::S3(prefix) => prefix.delete(&names).await,
        };
        result.map_err(|reason| self.error("delete", "", reason))
    }
}

async fn blocking<T, F>(path: &Path, work: F) -> Result<T, String>
where
    T: Send + 'static,
    F: FnOnce(&Path) -> io::Result<T> + Send + 'static,
{
    let path = path.to_owned();
    let joined = tokio::task::spawn_blocking(move || work(&path)).await;
    joined.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}
