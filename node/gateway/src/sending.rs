//! The payments that this gateway's calls are sending. The node may not have heard of them yet.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError, Weak},
};

#[derive(Default)]
pub struct Sending(Mutex<HashMap<String, Weak<()>>>);

impl Sending {
    /// The hash counts until every call has dropped what it got here.
    pub fn add(&self, hash: &str) -> Arc<()> {
        let mut calls = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        calls.retain(|_, call| call.strong_count() > 0);
        let call = calls.get(hash).and_then(Weak::upgrade).unwrap_or_default();
        calls.insert(hash.to_owned(), Arc::downgrade(&call));
        call
    }

    pub fn has(&self, hash: &str) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(hash).is_some_and(|call| call.strong_count() > 0)
    }
}
