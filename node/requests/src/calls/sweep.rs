//! Removes a map's unused entries at a cost for each call that does not grow with the calls in flight.

use std::{collections::HashMap, hash::Hash};

/// Call this before each insert. It looks at the entries only when the map would have to grow.
pub(super) fn sweep_if_full<K: Eq + Hash, V>(map: &mut HashMap<K, V>, is_used: impl Fn(&V) -> bool) {
    if map.len() == map.capacity() {
        map.retain(|_, value| is_used(value));
        // Otherwise, a map that stays almost full would be swept at each insert.
        map.reserve(map.len());
    }
}
