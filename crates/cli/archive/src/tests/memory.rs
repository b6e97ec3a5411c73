//! A store in memory that fails on demand.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use bytes::Bytes;

use crate::name::{Name, is_chain};
use crate::store::{Entry, Listing, Request, Store, too_large};
use crate::{Archive, Error};

#[derive(Default)]
pub struct Memory(Mutex<State>);

#[derive(Default)]
pub struct State {
    pub objects: BTreeMap<(String, Name), (Bytes, SystemTime)>,
    pub requests: usize,
    /// The numbers of the requests that fail.
    pub failing: Range<usize>,
    /// Whether the first of them takes effect.
    pub loses_response: bool,
    /// Whether each `create` behaves like the retry of one that succeeded.
    pub repeats_creates: bool,
    pub ignores_conditions: bool,
    /// The directory in which `put` is denied.
    pub denied: Option<&'static str>,
}

impl Memory {
    pub fn archive() -> (Archive, Arc<Self>) {
        let store = Arc::new(Self::default());
        (Archive::new(store.clone()), store)
    }

    pub fn copy(&self) -> (Archive, Arc<Self>) {
        let (archive, store) = Self::archive();
        store.state().objects = self.state().objects.clone();
        (archive, store)
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    pub fn names(&self, chain: &str) -> Vec<Name> {
        self.state().objects.keys().filter(|key| key.0 == chain).map(|key| key.1).collect()
    }

    pub fn take(&self, chain: &str, name: Name) -> Vec<u8> {
        self.state().objects.remove(&(chain.into(), name)).unwrap().0.into()
    }

    pub fn set(&self, chain: &str, name: Name, bytes: impl Into<Bytes>) {
        self.state().objects.insert((chain.into(), name), (bytes.into(), SystemTime::now()));
    }

    /// Makes every object older than the default grace period.
    pub fn age(&self) {
        self.state().objects.values_mut().for_each(|it| it.1 -= Duration::from_hours(25));
    }

    fn request<'a, T>(&'a self, run: impl FnOnce(&mut State) -> T + Send + 'a) -> Request<'a, T> {
        Box::pin(async move {
            tokio::task::yield_now().await;
            let mut state = self.state();
            let number = state.requests;
            state.requests += 1;
            if !state.failing.contains(&number) {
                return Ok(run(&mut state));
            }
            if state.loses_response && number == state.failing.start {
                run(&mut state);
            }
            Err(Error::Store("injected".into()))
        })
    }
}

impl fmt::Display for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("memory")
    }
}

impl Store for Memory {
    fn chains(&self) -> Request<'_, Vec<String>> {
        self.request(|state| {
            let names = state.objects.keys().map(|key| key.0.clone()).collect::<BTreeSet<_>>();
            names.into_iter().filter(|name| is_chain(name)).collect()
        })
    }

    fn list<'a>(&'a self, chain: &'a str) -> Request<'a, Listing> {
        self.request(move |state| {
            let own = state.objects.iter().filter(|(key, _)| key.0 == chain);
            own.map(|(key, it)| (key.1, Entry { size: it.0.len() as u64, modified: it.1 }))
                .collect()
        })
    }

    fn get<'a>(&'a self, chain: &'a str, name: Name, limit: u64) -> Request<'a, Option<Bytes>> {
        Box::pin(async move {
            match self.request(|state| state.objects.get(&(chain.into(), name)).cloned()).await? {
                Some((bytes, _)) if bytes.len() as u64 > limit => {
                    Err(too_large(&name.path(chain), bytes.len() as u64, limit))
                }
                object => Ok(object.map(|it| it.0)),
            }
        })
    }

    fn put<'a>(&'a self, chain: &'a str, name: Name, bytes: Bytes) -> Request<'a, ()> {
        if self.state().denied.is_some_and(|denied| denied == chain) {
            return Box::pin(async { Err(Error::Denied("injected".into())) });
        }
        self.request(move |state| {
            state.objects.insert((chain.into(), name), (bytes, SystemTime::now()));
        })
    }

    fn create<'a>(&'a self, chain: &'a str, name: Name, bytes: Bytes) -> Request<'a, bool> {
        self.request(move |state| {
            let key = (chain.into(), name);
            let creates = state.ignores_conditions || !state.objects.contains_key(&key);
            if creates {
                state.objects.insert(key, (bytes, SystemTime::now()));
            }
            creates && !state.repeats_creates
        })
    }

    fn delete<'a>(&'a self, chain: &'a str, names: Vec<Name>) -> Request<'a, ()> {
        Box::pin(async move {
            for name in names {
                self.request(|state| state.objects.remove(&(chain.into(), name))).await?;
            }
            Ok(())
        })
    }
}
