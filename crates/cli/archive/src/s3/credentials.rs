//! Explicit S3 credentials. Those of a profile are read again for each request.

use std::sync::Arc;
use std::{fmt, mem};

use async_trait::async_trait;
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use parking_lot::Mutex;
use quorate_tls::text;

use super::profile::{Env, Profile, Settings};
use crate::error::{Error, Result};

// A profile has the same names in lower case.
const KEY_ID: &str = "AWS_ACCESS_KEY_ID";
const SECRET_KEY: &str = "AWS_SECRET_ACCESS_KEY";
const TOKEN: &str = "AWS_SESSION_TOKEN";

/// The settings with which the AWS tools obtain credentials from elsewhere.
const UNSUPPORTED: [&str; 4] = ["ROLE_ARN", "CREDENTIAL_PROCESS", "SSO_SESSION", "SSO_START_URL"];

pub(super) struct Credentials {
    /// Where renewed credentials appear.
    profile: Option<Profile>,
    /// The current credentials, and the previous ones, which a request in flight may have used.
    known: Mutex<[Arc<AwsCredential>; 2]>,
}

impl Credentials {
    pub fn are_in(env: Env<'_>) -> bool {
        env(KEY_ID).or_else(|| env(SECRET_KEY)).is_some()
    }

    pub fn of_environment(env: Env<'_>) -> Result<Self> {
        Ok(Self::new(None, collect("the environment", env)?))
    }

    pub fn of_profile(profile: Profile, settings: Option<&Settings>) -> Result<Self> {
        let first = extract(&profile, settings)?;
        // A pipe can be read only once.
        let is_stored = profile.credentials_file.iter().all(|file| file.is_file());
        Ok(Self::new(is_stored.then_some(profile), first))
    }

    fn new(profile: Option<Profile>, first: AwsCredential) -> Self {
        let first = Arc::new(first);
        Self { profile, known: Mutex::new([first.clone(), first]) }
    }

    pub fn are_renewable(&self) -> bool {
        self.profile.is_some()
    }

    /// Removes the credentials from a message of the store.
    pub fn redact(&self, message: String) -> String {
        let known = self.known.lock();
        let secrets =
            known.iter().flat_map(|it| it.token.iter().chain([&it.secret_key, &it.key_id]));
        secrets.fold(message, |message, secret| message.replace(secret, "***"))
    }

    async fn reload(&self) -> Option<AwsCredential> {
        let profile = self.profile.clone()?;
        let read = move || extract(&profile, profile.read()?.as_ref());
        tokio::task::spawn_blocking(read).await.ok()?.ok()
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("profile", &self.profile).finish_non_exhaustive()
    }
}

#[async_trait]
impl CredentialProvider for Credentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        // While the file is being replaced, the last credentials remain in use.
        let stored = self.reload().await;
        let [current, previous] = &mut *self.known.lock();
        if let Some(renewed) = stored.filter(|stored| *stored != **current) {
            *previous = mem::replace(current, Arc::new(renewed));
        }
        Ok(current.clone())
    }
}

fn extract(profile: &Profile, settings: Option<&Settings>) -> Result<AwsCredential> {
    let (name, lookup) = (&profile.name, |name: &str| settings?.get(name).cloned());
    let has_keys = Credentials::are_in(&lookup);
    if !has_keys && let Some(setting) = UNSUPPORTED.iter().find(|it| lookup(it).is_some()) {
        return Err(Error::invalid(format!(
            "profile {name} uses {}, which kvctl does not support; write its keys to \
             --s3-credentials-file, or use --s3-instance-credentials",
            setting.to_lowercase()
        )));
    }
    let config_file = profile.config_file.as_ref().filter(|_| has_keys);
    let Some(file) = profile.credentials_file.as_ref().or(config_file) else {
        return Err(Error::invalid(
            "no S3 credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or use \
             --s3-credentials-file or --s3-instance-credentials",
        ));
    };
    let file = file.display();
    match settings {
        Some(_) => collect(&format!("section [{name}] of {file}"), &lookup),
        None => Err(Error::invalid(format!(
            "{file} has no section [{name}]; choose another with --s3-profile"
        ))),
    }
}

fn collect(origin: &str, lookup: Env<'_>) -> Result<AwsCredential> {
    let optional = |name: &str| match lookup(name).as_deref().map(text::trim) {
        None | Some("") => Ok(None),
        Some(value) if value.contains(char::is_control) => {
            Err(Error::invalid(format!("{name} in {origin} contains a control character")))
        }
        // These are sent in headers.
        Some(value) if name != SECRET_KEY && !value.is_ascii() => {
            Err(Error::invalid(format!("{name} in {origin} is not ASCII")))
        }
        Some(value) => Ok(Some(value.to_owned())),
    };
    let required =
        |name| optional(name)?.ok_or_else(|| Error::invalid(format!("{origin} has no {name}")));
    let (key_id, secret_key) = (required(KEY_ID)?, required(SECRET_KEY)?);
    Ok(AwsCredential { key_id, secret_key, token: optional(TOKEN)? })
}
