//! Random faults in all parts of a whole deployment, under payments and with the default limits. A judge then checks the
//! books, and that payments went on. Without the minutes that `make chaos` sets, it plays a few fixed faults.

mod client;
mod exchange;
mod faults;
mod finals;
mod health;
mod history;
mod judge;
mod losses;
mod page;
mod plants;
mod run;
mod surroundings;
mod world;

use std::{env, fs, iter, path::Path, time::Duration};

use crate::chaos::{
    faults::{Episode, Schedule},
    history::Mode,
    judge::judge,
    run::Run,
    world::World,
};

#[tokio::test(flavor = "multi_thread")]
async fn p2_p3_p6_p7_p10_faults_in_all_parts_close_no_channel_and_lose_no_payment() {
    let (seed, minutes) = (setting("HOLDFAST_CHAOS_SEED", 2), setting("HOLDFAST_CHAOS_MINUTES", 0));
    let only = env::var("HOLDFAST_CHAOS_ONLY").unwrap_or_default();
    let (mode, schedule): (_, Box<dyn Iterator<Item = Episode>>) = match (minutes, only.as_str()) {
        (0, _) => (Mode::Short, Box::new(Episode::fixed().into_iter())),
        (_, "") => (Mode::Timed, Box::new(Schedule::new(seed))),
        (_, "none") => (Mode::Calm, Box::new(iter::repeat_with(Episode::calm))),
        (_, choice) => (Mode::Timed, Box::new(Episode::only(choice))),
    };
    let (scene, mut clusters, surroundings) = World::start().await.unwrap();
    scene.alone().unwrap();
    let mut run = Run::start(World::new(&scene, &mut clusters, surroundings).await.unwrap(), mode).await.unwrap();
    run.follow(schedule, if mode == Mode::Short { Duration::MAX } else { Duration::from_secs(60 * minutes) }).await;
    let history = run.finish().await;

    let violations = judge(&history);
    let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("chaos-{seed}.html"));
    fs::write(&file, page::page(seed, &history, &violations)).unwrap();
    println!("{}\nthe timeline is in {}", history.totals(), file.display());
    assert!(
        violations.is_empty(),
        "make chaos SEED={seed} MINUTES={minutes} ONLY='{only}':\n{}",
        violations.join("\n")
    );
    plants::all_are_found(&history);
}

fn setting(name: &str, default: u64) -> u64 {
    env::var(name)
        .map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is {text:?}: set a whole number")))
}
