//! Shifts the time of day in one thread, for us and for LDK, by hiding `clock_gettime` of the C library.

use std::{
    cell::Cell,
    ffi::{c_char, c_int, c_long, c_void},
    sync::OnceLock,
};

/// `struct timespec`.
#[repr(C)]
pub struct Time {
    seconds: c_long,
    nanoseconds: c_long,
}

type GetTime = unsafe extern "C" fn(c_int, *mut Time) -> c_int;

const CLOCK_REALTIME: c_int = 0;
const RTLD_NEXT: *mut c_void = std::ptr::without_provenance_mut(usize::MAX);

thread_local! {
    static AHEAD_S: Cell<c_long> = const { Cell::new(0) };
}

unsafe extern "C" {
    fn dlsym(library: *mut c_void, name: *const c_char) -> Option<GetTime>;
}

/// From now on, this thread's clock is so far ahead of the machine's.
pub fn shift(seconds: c_long) {
    // Refers to the function, so that the linker keeps it.
    std::hint::black_box(clock_gettime as *const c_void);
    AHEAD_S.set(seconds);
}

/// `clock_gettime(2)`.
///
/// # Safety
///
/// `time` must be writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: c_int, time: *mut Time) -> c_int {
    static REAL: OnceLock<Option<GetTime>> = OnceLock::new();
    // SAFETY: the name ends with a NUL, and the C library's function of that name has this type.
    let Some(real) = *REAL.get_or_init(|| unsafe { dlsym(RTLD_NEXT, c"clock_gettime".as_ptr()) }) else { return -1 };
    // SAFETY: the caller guarantees that `time` is writable, and a successful call has filled it.
    unsafe {
        let result = real(clock, time);
        if result == 0 && clock == CLOCK_REALTIME {
            (*time).seconds += AHEAD_S.get();
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use std::{thread, time::SystemTime};

    #[test]
    fn only_the_shifted_thread_is_ahead() {
        let ahead = thread::spawn(|| {
            super::shift(7200);
            SystemTime::now()
        });
        let ahead = ahead.join().unwrap().duration_since(SystemTime::now()).unwrap();
        assert!((7100..7200).contains(&ahead.as_secs()), "{ahead:?}");
    }
}
