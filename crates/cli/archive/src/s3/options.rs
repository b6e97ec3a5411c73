//! Builds an S3 client from options, `AWS_*` variables and a profile, in that order of precedence.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key, Checksum};
use object_store::{Certificate, ClientOptions, RetryConfig};
use reqwest::Url;

use super::credentials::Credentials;
use super::encryption::S3Encryption;
use super::profile::{Env, Profile, Settings};
use super::responses::Connector;
use crate::error::{Error, Result};
use crate::file::read;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// The variables with which EKS and ECS offer a role.
const ROLE: [(&str, Key); 6] = [
    ("AWS_WEB_IDENTITY_TOKEN_FILE", Key::WebIdentityTokenFile),
    ("AWS_ROLE_ARN", Key::RoleArn),
    ("AWS_ROLE_SESSION_NAME", Key::RoleSessionName),
    ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", Key::ContainerCredentialsRelativeUri),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", Key::ContainerCredentialsFullUri),
    ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", Key::ContainerAuthorizationTokenFile),
];

/// How to reach an S3-compatible store.
#[derive(Clone, Debug, Default)]
pub struct S3Options {
    /// Defaults to `AWS_ENDPOINT_URL_S3`, `AWS_ENDPOINT_URL`, the profile's, or Amazon S3.
    pub endpoint: Option<String>,
    /// Defaults to `AWS_REGION`, `AWS_DEFAULT_REGION`, the profile's, or `us-east-1`.
    pub region: Option<String>,
    /// The trusted CAs. Defaults to `AWS_CA_BUNDLE`, the profile's, the system's, or Mozilla's.
    pub ca_file: Option<PathBuf>,
    /// Defaults to `AWS_SHARED_CREDENTIALS_FILE` or `~/.aws/credentials`. Unless this or `profile`
    /// is set, `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY` take precedence.
    pub credentials_file: Option<PathBuf>,
    /// The section of the credentials and config files. Defaults to `AWS_PROFILE` or `default`.
    pub profile: Option<String>,
    /// Use the role of the instance, task or pod instead of explicit credentials.
    pub instance_credentials: bool,
    /// How the store encrypts new objects.
    pub encryption: S3Encryption,
}

/// A client that does not retry.
pub(super) struct Connection {
    pub client: AmazonS3,
    /// `None` for those of the instance.
    pub credentials: Option<Arc<Credentials>>,
    /// The configured URL of the store.
    pub endpoint: Option<String>,
}

impl S3Options {
    fn uses_keys_of_profile(&self, env: Env<'_>) -> bool {
        let explicit = self.credentials_file.is_some() || self.profile.is_some();
        !self.instance_credentials && (explicit || !Credentials::are_in(env))
    }

    fn find_profile(&self, env: Env<'_>) -> Profile {
        let standard = |name| Some(Path::new(&env("HOME")?).join(".aws").join(name));
        let named = self.credentials_file.clone();
        let named = named.or_else(|| env("AWS_SHARED_CREDENTIALS_FILE").map(PathBuf::from));
        let is_required = named.is_some() && self.uses_keys_of_profile(env);
        let credentials = named.or_else(|| standard("credentials"));
        let config = env("AWS_CONFIG_FILE").map(PathBuf::from).or_else(|| standard("config"));
        Profile {
            name: self.profile.clone().or_else(|| env("AWS_PROFILE")).unwrap_or("default".into()),
            credentials_file: credentials.filter(|file| is_required || file.exists()),
            config_file: config.filter(|file| file.exists()),
        }
    }

    /// Returns the configured URL of the store. This needs no credentials.
    pub(crate) fn find_endpoint(&self, env: Env<'_>) -> Result<Option<String>> {
        let mut profile = self.find_profile(env);
        profile.credentials_file.take_if(|file| !file.exists());
        Ok(self.choose_endpoint(env, &profile.read()?.unwrap_or_default()))
    }

    fn choose_endpoint(&self, env: Env<'_>, profile: &Settings) -> Option<String> {
        let ignore = setting("IGNORE_CONFIGURED_ENDPOINT_URLS", env, profile);
        let configured = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]
            .into_iter()
            .find_map(env)
            .or_else(|| profile.get("S3.ENDPOINT_URL").or(profile.get("ENDPOINT_URL")).cloned())
            .filter(|_| !ignore.is_some_and(|it| it.eq_ignore_ascii_case("true")));
        self.endpoint.clone().or(configured)
    }

    /// Creates a client, without sending a request.
    pub(super) fn connect(&self, bucket: &str, env: Env<'_>) -> Result<Connection> {
        let profile = self.find_profile(env);
        let settings = profile.read()?;
        let credentials = match self.uses_keys_of_profile(env) {
            true => Some(Arc::new(Credentials::of_profile(profile, settings.as_ref())?)),
            false if self.instance_credentials => None,
            false => Some(Arc::new(Credentials::of_environment(env)?)),
        };
        let settings = settings.unwrap_or_default();
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(bucket)
            .with_http_connector(Connector)
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() });
        if let Some(credentials) = &credentials {
            builder = builder.with_credentials(credentials.clone());
        } else {
            // Without these, the builder asks the instance metadata service.
            for (key, value) in ROLE.iter().filter_map(|(name, key)| Some((*key, env(name)?))) {
                builder = builder.with_config(key, value);
            }
        }
        let inherited = ["AWS_REGION", "AWS_DEFAULT_REGION"].into_iter().find_map(env);
        if let Some(region) = self.region.as_ref().or(inherited.as_ref()).or(settings.get("REGION"))
        {
            if !is_label(region) {
                return Err(Error::invalid(
                    "--s3-region, AWS_REGION or the profile's region must be a name such as \
                     eu-west-1",
                ));
            }
            builder = builder.with_region(region);
        }
        // Object Lock requires a checksum, but not every other store accepts one.
        let checksums = setting("REQUEST_CHECKSUM_CALCULATION", env, &settings);
        if !checksums.is_some_and(|it| it.eq_ignore_ascii_case("when_required")) {
            builder = builder.with_checksum_algorithm(Checksum::SHA256);
        }
        let (endpoint, mut is_plain) = (self.choose_endpoint(env, &settings), false);
        if let Some(url) = endpoint.as_deref().map(parse_endpoint).transpose()? {
            is_plain = url.scheme() == "http";
            builder = builder.with_endpoint(url);
        }
        let builder = self.encryption.configure(builder, is_plain)?;
        let http = ClientOptions::new().with_timeout(REQUEST_TIMEOUT).with_allow_http(is_plain);
        let bundle = setting("CA_BUNDLE", env, &settings).map(PathBuf::from);
        let client = build(&builder, &http, self.ca_file.as_deref().or(bundle.as_deref()))?;
        Ok(Connection { client, credentials, endpoint })
    }
}

/// Returns the variable `AWS_NAME`, or else the profile's `name`.
fn setting(name: &str, env: Env<'_>, profile: &Settings) -> Option<String> {
    env(&format!("AWS_{name}")).or_else(|| profile.get(name).cloned())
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
            Error::invalid(format!("--s3-ca-file {} must hold PEM certificates", file.display()))
        });
    }
    // On a system without CA certificates the first attempt fails, even for plain HTTP.
    let client = trusting(Vec::new()).or_else(|_| {
        let roots = webpki_root_certs::TLS_SERVER_ROOT_CERTS.iter();
        trusting(roots.filter_map(|root| Certificate::from_der(root).ok()).collect())
    });
    client.map_err(|error| Error::invalid(format!("cannot create the S3 client: {error}")))
}

/// The error does not quote the URL, which may contain a password.
fn parse_endpoint(text: &str) -> Result<Url> {
    let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    let allowed = |c: char| c.is_ascii_alphanumeric() || ":/.-_[]%~".contains(c);
    url.filter(|url| url.as_str().chars().all(allowed)).ok_or_else(|| {
        Error::invalid(
            "--s3-endpoint, AWS_ENDPOINT_URL or the profile's endpoint_url must be an http:// or \
             https:// URL without credentials or a query",
        )
    })
}

/// Whether the text can be the name of a bucket or a region.
pub(super) fn is_label(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.len() <= 255
        && text.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c))
}
