//! The table of all calls.

use std::sync::LazyLock;

use crate::{lnd, methods::Method, native};

pub fn all() -> &'static [Method] {
    static ALL: LazyLock<Vec<Method>> = LazyLock::new(|| lnd::methods().into_iter().chain(native::methods()).collect());
    &ALL
}
