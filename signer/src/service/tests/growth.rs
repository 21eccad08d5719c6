//! Tests what the signer tells the doctor about its disk, memory and records.

use std::time::{Duration, Instant};

use super::*;

#[test]
fn the_signer_reports_its_usage_at_once_and_its_growth_after_a_day() {
    let mut core = core(1, Arc::new(EmbeddedStore::in_memory().unwrap()));
    let folder = tempfile::tempdir().unwrap();
    core.data_dir = Some(folder.path().into());
    let start = Instant::now();
    core.measure(start);
    let first = core.growth();
    assert_eq!(first.records_percent, Some(v1::Usage { used: 0, limit: 100, growth_per_day: None }));
    for usage in [first.disk_bytes.unwrap(), first.memory_bytes.unwrap()] {
        assert!(usage.used < usage.limit && usage.growth_per_day.is_none(), "{usage:?}");
    }

    for hour in 1..=28 {
        core.measure(start + Duration::from_secs(hour * 3600));
    }
    // A restart.
    core.growth = crate::service::growth::Growth::load(folder.path()).into();
    core.measure(start);
    let later = core.growth();
    assert_eq!(later.records_percent, Some(v1::Usage { used: 0, limit: 100, growth_per_day: Some(0) }));
    assert!([later.disk_bytes, later.memory_bytes].iter().all(|usage| usage.unwrap().growth_per_day.is_some()));
}
