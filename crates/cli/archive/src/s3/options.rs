//! Builds an S3 client from options, `AWS_*` variables and a credentials file.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::{Certificate, ClientOptions, RetryConfig};
use quorate_proto::escape;
use quorate_tls::text;
use reqwest::Url;

use crate::error::{Error, Result};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
const FILE_BYTES_MAX: u64 = 4 << 20;

/// The variables that hold credentials. A credentials file has the same names in lower case.
const CREDENTIALS: [(&str, Key); 3] = [
    ("AWS_ACCESS_KEY_ID", Key::AccessKeyId),
    ("AWS_SECRET_ACCESS_KEY", Key::SecretAccessKey),
    ("AWS_SESSION_TOKEN", Key::Token),
];

/// The variables with which EKS and ECS offer a role.
const ROLE: [(&str, Key); 6] = [
    ("AWS_WEB_IDENTITY_TOKEN_FILE", Key::WebIdentityTokenFile),
    ("AWS_ROLE_ARN", Key::RoleArn),
    ("AWS_ROLE_SESSION_NAME", Key::RoleSessionName),
    ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", Key::ContainerCredentialsRelativeUri),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", Key::ContainerCredentialsFullUri),
    ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", Key::ContainerAuthorizationTokenFile),
];

/// Looks up a variable that is set and not empty.
pub(crate) type Env<'a> = &'a dyn Fn(&str) -> Option<String>;

/// How to reach an S3-compatible store.
#[derive(Clone, Debug, Default)]
pub struct S3Options {
    /// The store's URL. Defaults to `AWS_ENDPOINT_URL_S3`, `AWS_ENDPOINT_URL`, or Amazon S3.
    pub endpoint: Option<String>,
    /// Defaults to `AWS_REGION`, `AWS_DEFAULT_REGION`, or `us-east-1`.
    pub region: Option<String>,
    /// The trusted CAs. Defaults to `AWS_CA_BUNDLE`, the system's, or Mozilla's if it has none.
    pub ca_file: Option<PathBuf>,
    /// Defaults to `AWS_SHARED_CREDENTIALS_FILE` or `~/.aws/credentials`. Unless this or `profile`
    /// is set, `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY` take precedence.
    pub credentials_file: Option<PathBuf>,
    /// The section of the credentials file. Defaults to `AWS_PROFILE` or `default`.
    pub profile: Option<String>,
    /// Use the role of the instance, task or pod instead of explicit credentials.
    pub instance_credentials: bool,
}

impl S3Options {
    /// Returns the key id, the secret key and any session token.
    pub(crate) fn credentials(&self, env: Env<'_>) -> Result<Vec<String>> {
        let explicit = self.credentials_file.is_some() || self.profile.is_some();
        if !explicit && CREDENTIALS[..2].iter().any(|(name, _)| env(name).is_some()) {
            return collect("the environment", env);
        }
        let standard = env("HOME").map(|home| Path::new(&home).join(".aws/credentials"));
        let file = self.credentials_file.clone();
        let file = file.or_else(|| env("AWS_SHARED_CREDENTIALS_FILE").map(PathBuf::from));
        let Some(file) = file.or(standard.filter(|file| file.exists())) else {
            return Err(invalid(
                "no S3 credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or use \
                 --s3-credentials-file or --s3-instance-credentials",
            ));
        };
        let profile = self.profile.clone().or_else(|| env("AWS_PROFILE"));
        let profile = profile.as_deref().unwrap_or("default");
        let settings = section(&read("--s3-credentials-file", &file)?, profile);
        let file = file.display();
        let settings = settings.ok_or_else(|| {
            invalid(format!("{file} has no section [{profile}]; choose another with --s3-profile"))
        })?;
        collect(&format!("section [{profile}] of {file}"), &|name| settings.get(name).cloned())
    }

    /// Returns a client that does not retry, and the secrets that it holds. Sends no request.
    pub(super) fn client(&self, bucket: &str, env: Env<'_>) -> Result<(AmazonS3, Vec<String>)> {
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(bucket)
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() });
        let mut secrets = Vec::new();
        // A builder without credentials would ask the instance metadata service.
        if self.instance_credentials {
            for (key, value) in ROLE.iter().filter_map(|(name, key)| Some((*key, env(name)?))) {
                builder = builder.with_config(key, value);
            }
        } else {
            secrets = self.credentials(env)?;
            for ((_, key), value) in CREDENTIALS.iter().zip(&secrets) {
                builder = builder.with_config(*key, value);
            }
        }
        let setting = |option: &Option<String>, variables: [&str; 2]| {
            option.clone().or_else(|| variables.into_iter().find_map(env))
        };
        if let Some(region) = setting(&self.region, ["AWS_REGION", "AWS_DEFAULT_REGION"]) {
            if !is_label(&region) {
                return Err(invalid("--s3-region or AWS_REGION must be a name such as eu-west-1"));
            }
            builder = builder.with_region(region);
        }
        let mut http = ClientOptions::new().with_timeout(REQUEST_TIMEOUT);
        if let Some(url) = setting(&self.endpoint, ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]) {
            let url = parse_endpoint(&url)?;
            http = http.with_allow_http(url.scheme() == "http");
            builder = builder.with_endpoint(url);
        }
        let ca_file = self.ca_file.clone().or_else(|| env("AWS_CA_BUNDLE").map(PathBuf::from));
        Ok((build(&builder, &http, ca_file.as_deref())?, secrets))
    }
}

fn build(builder: &AmazonS3Builder, http: &ClientOptions, ca: Option<&Path>) -> Result<AmazonS3> {
    // This fails only if a provider is already installed.
    #[expect(deprecated, reason = "all TLS in the workspace uses ring")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let trusting = |roots: Vec<Certificate>| {
        let http = http.clone().with_no_system_certificates(!roots.is_empty());
        let http = roots.into_iter().fold(http, ClientOptions::with_root_certificate);
        builder.clone().with_client_options(http).build()
    };
    if let Some(file) = ca {
        let roots = Certificate::from_pem_bundle(read("--s3-ca-file", file)?.as_bytes()).ok();
        let client = roots.filter(|roots| !roots.is_empty()).and_then(|roots| trusting(roots).ok());
        return client.ok_or_else(|| {
            invalid(format!("--s3-ca-file {} must hold PEM certificates", file.display()))
        });
    }
    // On a system without CA certificates the first attempt fails, even for plain HTTP.
    let client = trusting(Vec::new()).or_else(|_| {
        let roots = webpki_root_certs::TLS_SERVER_ROOT_CERTS.iter();
        trusting(roots.filter_map(|root| Certificate::from_der(root).ok()).collect())
    });
    client.map_err(|error| invalid(format!("cannot create the S3 client: {error}")))
}

/// The error does not quote the URL, which may contain a password.
fn parse_endpoint(text: &str) -> Result<Url> {
    let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    let allowed = |c: char| c.is_ascii_alphanumeric() || ":/.-_[]%~".contains(c);
    url.filter(|url| url.as_str().chars().all(allowed)).ok_or_else(|| {
        invalid(
            "--s3-endpoint or AWS_ENDPOINT_URL must be an http:// or https:// URL without \
             credentials or a query",
        )
    })
}

/// Whether the text can be the name of a bucket or a region.
pub(super) fn is_label(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.len() <= 255
        && text.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c))
}

fn collect(origin: &str, lookup: Env<'_>) -> Result<Vec<String>> {
    let mut values = Vec::new();
    for (name, key) in CREDENTIALS {
        match lookup(name).as_deref().map(text::trim).filter(|value| !value.is_empty()) {
            Some(value) if value.contains(char::is_control) => {
                return Err(invalid(format!("{name} in {origin} contains a control character")));
            }
            // These are sent in headers.
            Some(value) if key != Key::SecretAccessKey && !value.is_ascii() => {
                return Err(invalid(format!("{name} in {origin} is not ASCII")));
            }
            Some(value) => values.push(value.to_owned()),
            None if key == Key::Token => {}
            None => return Err(invalid(format!("{origin} has no {name}"))),
        }
    }
    Ok(values)
}

/// Returns the settings in one section of an INI file, with their names in upper case.
fn section(file: &str, profile: &str) -> Option<BTreeMap<String, String>> {
    let mut settings: Option<BTreeMap<_, _>> = None;
    let mut inside = false;
    for line in file.split(['\n', '\r']).map(text::trim) {
        let comment = [" #", " ;", "\t#", "\t;"].iter().filter_map(|start| line.find(start)).min();
        let line = &line[..comment.unwrap_or(line.len())];
        if let Some((name, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            inside = name.trim().trim_start_matches("profile ") == profile;
            if inside {
                settings.get_or_insert_default();
            }
        } else if inside && let Some((name, value)) = line.split_once(['=', ':']) {
            let value = value.trim();
            let unquote = |quote: char| value.strip_prefix(quote)?.strip_suffix(quote);
            let value = unquote('"').or(unquote('\'')).unwrap_or(value);
            settings.get_or_insert_default().insert(name.trim().to_uppercase(), value.to_owned());
        }
    }
    settings
}

fn read(flag: &str, file: &Path) -> Result<String> {
    let mut bytes = Vec::new();
    let size = File::open(file).and_then(|it| it.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(invalid(format!("{flag} {} exceeds {FILE_BYTES_MAX} bytes", file.display())));
    }
    size.and_then(|_| text::decode(&bytes))
        .map_err(|error| invalid(format!("cannot read {flag} {}: {error}", file.display())))
}

fn invalid(message: impl Into<String>) -> Error {
    Error::Invalid(escape::controls(message))
}
