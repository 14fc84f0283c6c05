//! Stores backup files under a prefix in an S3 bucket, configured by `AWS_*` variables.

use std::time::Duration;

use boomerang_core::causes::causes;
use futures::StreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Setting};
use object_store::path::Path;
use object_store::{ClientConfigKey, Error, GetOptions, ObjectStore, PutMode, RetryConfig};
use url::Url;

use crate::location::Listing;
use crate::printable;

/// With object_store's default backoff, a request is retried for a few seconds.
const RETRIES_MAX: usize = 6;
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// Errors are messages without credentials.
#[derive(Clone)]
pub(crate) struct Prefix {
    store: AmazonS3,
    path: Path,
}

impl Prefix {
    /// Sends no requests.
    pub(crate) fn open(url: &Url, environment: &[(String, String)]) -> Result<Self, String> {
        let bucket = url.host_str().filter(|bucket| is_name(bucket) && url.port().is_none());
        let bucket = bucket.ok_or(
            "the bucket name is invalid; use s3://BUCKET/PREFIX, and put the server's address in \
             AWS_ENDPOINT_URL",
        )?;
        let path = Path::from_url_path(url.path())
            .map_err(|error| format!("the prefix is invalid: {error}"))?;
        // The HTTP client panics without a process-wide provider. An error means that there is one.
        boomerang_tls::install_provider();
        let retry = RetryConfig {
            max_retries: RETRIES_MAX,
            retry_timeout: RETRY_TIMEOUT,
            ..RetryConfig::default()
        };
        let store = configure(environment)?.with_bucket_name(bucket).with_retry(retry).build();
        Ok(Self { store: store.map_err(describe)?, path })
    }

    pub(crate) fn child(&self, name: &str) -> Self {
        Self { store: self.store.clone(), path: self.path_of(name) }
    }

    fn path_of(&self, name: &str) -> Path {
        self.path.clone().join(name)
    }

    pub(crate) async fn list(&self) -> Result<Listing, String> {
        let listed = self.store.list_with_delimiter(Some(&self.path)).await.map_err(describe)?;
        let name = |path: &Path| path.filename().map(str::to_owned);
        Ok(Listing {
            directories: listed.common_prefixes.iter().filter_map(name).collect(),
            files: listed.objects.iter().filter_map(|object| name(&object.location)).collect(),
        })
    }

    /// Returns `None` if the object does not exist.
    pub(crate) async fn read(
        &self,
        name: &str,
        bytes_max: usize,
    ) -> Result<Option<Vec<u8>>, String> {
        let object = match self.store.get_opts(&self.path_of(name), GetOptions::default()).await {
            Ok(object) => object,
            Err(error @ Error::NotFound { .. }) if !error.to_string().contains("NoSuchBucket") => {
                return Ok(None);
            }
            Err(error) => return Err(describe(error)),
        };
        if object.range.end > bytes_max as u64 {
            return Err(format!("it is larger than {bytes_max} bytes"));
        }
        Ok(Some(object.bytes().await.map_err(describe)?.into()))
    }

    /// Unlike [`Self::write_new`], this can be retried after a timeout.
    pub(crate) async fn write(&self, name: &str, bytes: Vec<u8>) -> Result<(), String> {
        let path = self.path_of(name);
        let written = self.store.put_opts(&path, bytes.into(), PutMode::Overwrite.into()).await;
        written.map(drop).map_err(describe)
    }

    /// Fails if the object exists with other contents.
    pub(crate) async fn write_new(&self, name: &str, bytes: Vec<u8>) -> Result<(), String> {
        let path = self.path_of(name);
        match self.store.put_opts(&path, bytes.clone().into(), PutMode::Create.into()).await {
            Ok(_) => Ok(()),
            // AWS_CONDITIONAL_PUT is `disabled`.
            Err(Error::NotImplemented { .. }) => self.write(name, bytes).await,
            // The request may have been retried after its first attempt succeeded.
            Err(Error::AlreadyExists { .. }) => match self.read(name, bytes.len()).await? {
                Some(stored) if stored == bytes => Ok(()),
                _ => Err("it already exists".to_owned()),
            },
            Err(error) => Err(describe(error)),
        }
    }

    pub(crate) async fn delete(&self, names: &[String]) -> Result<(), String> {
        let paths: Vec<Result<Path, Error>> =
            names.iter().map(|name| self.path_of(name)).map(Ok).collect();
        let mut results = self.store.delete_stream(futures::stream::iter(paths).boxed());
        while let Some(result) = results.next().await {
            match result {
                Ok(_) | Err(Error::NotFound { .. }) => {}
                Err(error) => return Err(describe(error)),
            }
        }
        Ok(())
    }
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

/// Reads the `AWS_*` variables. They are validated here, because object_store panics on a value
/// that is not valid in a URL or an HTTP header.
fn configure(environment: &[(String, String)]) -> Result<AmazonS3Builder, String> {
    let mut builder = AmazonS3Builder::new();
    for (name, value) in environment {
        let Ok(setting) = name.to_ascii_lowercase().parse::<Setting>() else { continue };
        // A value that was read from a file often ends with a newline.
        let mut value = value.trim().to_owned();
        if !name.starts_with("AWS_") || value.is_empty() {
            continue;
        }
        if value.contains(char::is_control) {
            return Err(format!("{name} contains a control character"));
        }
        if matches!(setting, Setting::Region | Setting::DefaultRegion) && !is_name(&value) {
            return Err(format!("{name} must be a region such as eu-west-1"));
        }
        if matches!(setting, Setting::Endpoint | Setting::S3Endpoint) {
            value = parse_endpoint(&value).ok_or_else(|| {
                format!("{name} must be a URL without credentials, such as https://minio:9000")
            })?;
        }
        builder = builder.with_config(setting, value);
    }
    let get = |setting: Setting| builder.get_config_value(&setting);
    if get(Setting::AccessKeyId).is_some() != get(Setting::SecretAccessKey).is_some() {
        return Err("AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY must be set together".to_owned());
    }
    let endpoint = get(Setting::S3Endpoint).or(get(Setting::Endpoint));
    if endpoint.is_some_and(|endpoint| endpoint.starts_with("http:")) {
        let allows_http = get(Setting::Client(ClientConfigKey::AllowHttp)).unwrap_or_default();
        if !["true", "1", "on", "yes", "y"].contains(&allows_http.to_ascii_lowercase().as_str()) {
            return Err("AWS_ENDPOINT_URL does not use https, so backups would cross the network \
                        unencrypted; to allow that, set AWS_ALLOW_HTTP=true"
                .to_owned());
        }
        // Nothing uses TLS then, so do not require the machine to have a trust store.
        if get(Setting::AccessKeyId).is_some() {
            let setting = Setting::Client(ClientConfigKey::NoSystemCertificates);
            return Ok(builder.with_config(setting, "true"));
        }
    }
    Ok(builder)
}

fn parse_endpoint(text: &str) -> Option<String> {
    let url = Url::parse(text).ok()?;
    let endpoint = url.as_str().trim_end_matches('/');
    let is_plain = endpoint.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:/[]".contains(c));
    (is_plain && matches!(url.scheme(), "http" | "https")).then(|| endpoint.to_owned())
}

fn describe(error: Error) -> String {
    let mut text = error.to_string();
    // A transport error names its cause, such as an untrusted certificate, only in its source.
    for cause in causes(&error).skip(1) {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
    }
    explain(&text)
}

/// Shortens an error and adds its fix. Keeps only the code and message of an S3 error response,
/// because the rest can repeat the request's headers, including the session token.
fn explain(text: &str) -> String {
    let element = |tag: &str| text.split_once(tag)?.1.split('<').next();
    let Some(code) = element("<Code>") else {
        let fix = if text.contains("/latest/api/token") {
            "no credentials were found; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        } else if text.contains("certificate") {
            "install the system's CA certificates, or set SSL_CERT_FILE"
        } else {
            "check AWS_ENDPOINT_URL, AWS_REGION and the other AWS_* variables"
        };
        return format!("{} ({fix})", printable(text.split('<').next().unwrap_or_default()));
    };
    let fix = match code {
        "NoSuchBucket" => " (create the bucket, or correct its name)",
        "InvalidAccessKeyId" => " (check AWS_ACCESS_KEY_ID)",
        "SignatureDoesNotMatch" => " (check AWS_SECRET_ACCESS_KEY)",
        "ExpiredToken" | "InvalidToken" => " (check AWS_SESSION_TOKEN)",
        "AuthorizationHeaderMalformed" | "PermanentRedirect" => " (check AWS_REGION)",
        "AccessDenied" => " (check the permissions of AWS_ACCESS_KEY_ID or AWS_ROLE_ARN)",
        "NotImplemented" => " (try AWS_CONDITIONAL_PUT=disabled)",
        _ => "",
    };
    let message = element("<Message>").unwrap_or_default();
    format!("{}: {}{fix}", printable(code), printable(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(url: &str, variables: &str) -> Result<Prefix, String> {
        let variables = variables.split(' ').filter_map(|variable| variable.split_once('='));
        let environment: Vec<(String, String)> =
            variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        Prefix::open(&Url::parse(url).unwrap(), &environment)
    }

    #[test]
    fn invalid_settings_name_the_variable_but_not_its_value() {
        for (url, variables, expected) in [
            ("s3://minio:9000/b", "", "AWS_ENDPOINT_URL"),
            ("s3://b/x//y", "", "the prefix is invalid"),
            ("s3://b", "AWS_SECRET_ACCESS_KEY=hunter2", "AWS_ACCESS_KEY_ID"),
            ("s3://b", "AWS_SESSION_TOKEN=hunter2\nx", "AWS_SESSION_TOKEN contains"),
            ("s3://b", "AWS_REGION=a/b", "AWS_REGION must"),
            ("s3://b", "AWS_ENDPOINT_URL=minio:9000", "AWS_ENDPOINT_URL must"),
            ("s3://b", "AWS_ENDPOINT_URL=https://a:hunter2@minio", "AWS_ENDPOINT_URL must"),
            ("s3://b", "AWS_ENDPOINT_URL=http://minio", "AWS_ALLOW_HTTP=true"),
        ] {
            let error = open(url, variables).err().expect(variables);
            assert!(error.contains(expected) && !error.contains("hunter2"), "{variables}: {error}");
        }
    }

    #[test]
    fn valid_settings_build_a_client() {
        let variables = "AWS_ENDPOINT_URL=http://minio:9000 AWS_ALLOW_HTTP=true AWS_REGION= \
                         AWS_ACCESS_KEY_ID=key\n AWS_SECRET_ACCESS_KEY=secret ENDPOINT=unrelated";
        let prefix = open("s3://bucket/a%20b/c/", variables).unwrap();
        assert_eq!(prefix.child("d").path.as_ref(), "a b/c/d");
    }

    #[test]
    fn error_response_is_reduced_to_code_and_message() {
        let text = "403: <Error><Code>SignatureDoesNotMatch</Code><Message>No.</Message>\
                    <CanonicalRequest>x-amz-security-token:hunter2</CanonicalRequest></Error>";
        assert_eq!(explain(text), "SignatureDoesNotMatch: No. (check AWS_SECRET_ACCESS_KEY)");
    }
}
