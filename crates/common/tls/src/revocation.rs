//! Selects the revocation lists in force, and reports problems with them.
//!
//! webpki consults only the first list that has the issuer's name, so its check is not used.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;

use crate::crl::{Ca, Crl};
use crate::pem_file::{PemFile, in_file};

#[derive(Debug)]
pub(crate) struct Revocations {
    file: String,
    in_file: Vec<Arc<Crl>>,
    /// Lists that left the file without a successor. They stay in force.
    retained: Vec<Arc<Crl>>,
    roots: BTreeSet<Ca>,
    /// The roots, and the intermediates of verified chains that have signed a list.
    known: Mutex<BTreeSet<Ca>>,
}

impl Revocations {
    pub fn load(file: &PemFile, roots: &[Ca], previous: Option<&Self>) -> Result<Self, String> {
        let lists: Result<Vec<_>, _> =
            file.crls()?.iter().map(|der| Crl::parse(der).map(Arc::new)).collect();
        let lists = lists.map_err(in_file(&file.path))?;
        let roots: BTreeSet<Ca> = roots.iter().cloned().collect();
        let mut known = roots.clone();
        if let Some(previous) = previous.filter(|it| it.roots.is_subset(&roots)) {
            known.extend(previous.known.lock().iter().cloned());
        }
        for list in &lists {
            if !known.iter().any(|ca| list.is_issued_by(ca))
                && known.iter().any(|ca| list.has_bad_signature(ca))
            {
                return Err(in_file(&file.path)(format!(
                    "the revocation list of {} has a damaged or unsupported signature; reissue it \
                     with SHA-256 or SHA-384",
                    list.issuer_name
                )));
            }
        }
        let mut retained: Vec<Arc<Crl>> = Vec::new();
        for old in previous.into_iter().flat_map(Self::all) {
            if !lists.iter().chain(&retained).any(|list| list.replaces(old)) {
                retained.push(old.clone());
            }
        }
        let file = file.path.display().to_string();
        Ok(Self { file, in_file: lists, retained, roots, known: Mutex::new(known) })
    }

    /// Checks a serial number against the lists of `ca`, which must be part of a verified chain.
    pub fn check(&self, ca: &Ca, serial: &[u8]) -> Result<(), webpki::Error> {
        let lists = self.in_force(ca);
        if !lists.is_empty() {
            self.known.lock().insert(ca.clone());
        }
        // The lists of an intermediate that was unknown at load time have not been verified yet.
        let unverified = self.in_file.iter().filter(|list| list.has_bad_signature(ca));
        match lists.into_iter().chain(unverified).any(|list| list.serials.contains(serial)) {
            true => Err(webpki::Error::CertRevoked),
            false => Ok(()),
        }
    }

    /// Whether `ca` has no list, but the file has one in its name that no known CA has signed.
    pub fn is_mismatched(&self, ca: &Ca) -> bool {
        let is_known = |list: &Crl| self.known.lock().iter().any(|ca| list.is_issued_by(ca));
        self.in_force(ca).is_empty()
            && self.in_file.iter().any(|list| list.has_name_of(ca) && !is_known(list))
    }

    fn all(&self) -> impl Iterator<Item = &Arc<Crl>> {
        self.in_file.iter().chain(&self.retained)
    }

    /// The newest list of each partition. If number and date disagree on which is newer, as after
    /// a CA was restored from a backup, both lists count.
    fn in_force(&self, ca: &Ca) -> Vec<&Arc<Crl>> {
        let lists: Vec<_> = self.all().filter(|list| list.is_issued_by(ca)).collect();
        let is_superseded = |old: &Crl| {
            let mut later = lists.iter().filter(|new| new.this_update >= old.this_update);
            later.any(|new| new.compare(old) == Some(Ordering::Greater))
        };
        lists.iter().copied().filter(|list| !is_superseded(list)).collect()
    }

    /// Describes how the file falls short of a list in force, if it does.
    fn regression(&self, ca: &Ca, list: &Arc<Crl>) -> Option<String> {
        self.retained.iter().find(|it| Arc::ptr_eq(it, list))?;
        let (file, issuer) = (&self.file, &list.issuer_name);
        let is_older = |it: &Arc<Crl>| it.is_issued_by(ca) && it.compare(list).is_some();
        let problem = match self.in_file.iter().any(is_older) {
            true => "went back to an older one",
            false if list.serials.is_empty() => return None,
            false => "is now missing",
        };
        let number = list.number.as_ref().map(|it| format!(" number {it}")).unwrap_or_default();
        Some(format!(
            "has a revocation list of {issuer} that {problem} in {file}; the list{number} of {} \
             stays in force only until a restart, so install it or a newer one (--crl)",
            humantime::format_rfc3339_seconds(list.this_update)
        ))
    }
}

/// Reports the lists that were rolled back, are stale, or match no CA of any of the listeners.
pub(crate) fn warnings(listeners: &[&Revocations], now: SystemTime) -> BTreeSet<String> {
    let known: Vec<_> = listeners.iter().map(|it| it.known.lock().clone()).collect();
    let mut warnings = BTreeSet::new();
    for (lists, cas) in listeners.iter().zip(&known) {
        let file = &lists.file;
        for ca in cas {
            for list in lists.in_force(ca) {
                warnings.extend(lists.regression(ca, list));
                let is_in_file = lists.in_file.iter().any(|it| Arc::ptr_eq(it, list));
                if let Some(due) = list.next_update.filter(|due| is_in_file && *due < now) {
                    warnings.insert(format!(
                        "has a stale revocation list of {} in {file}: its next update was due at \
                         {}; it stays in force until you install a newer one (--crl)",
                        list.issuer_name,
                        humantime::format_rfc3339_seconds(due)
                    ));
                }
            }
        }
        for list in &lists.in_file {
            if !known.iter().flatten().any(|ca| list.is_issued_by(ca)) {
                warnings.insert(format!(
                    "has a revocation list of {} in {file} that matches no CA: no key in \
                     --client-ca, --peer-ca or a chain seen so far signed it; install the list of \
                     the right CA (--crl)",
                    list.issuer_name
                ));
            }
        }
    }
    warnings
}
