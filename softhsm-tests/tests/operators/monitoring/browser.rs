//! The status page in Chromium (Debian's package `chromium`).

use std::{fs, path::Path, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use holdfast_local::web;
use holdfast_softhsm_tests::Scene;

pub async fn shows_the_page(scene: &Scene) -> Result<()> {
    let browser = ["chromium", "chromium-browser", "google-chrome"].into_iter().find(|name| runs(name));
    let browser = browser.context("chromium is missing: run 'make system'")?;
    let pictures = scene.folder().join("pictures");
    fs::create_dir_all(&pictures)?;
    let (leader, _) = scene.leader().await?;
    for (who, address) in [("leader", leader.health()), ("standby", scene.standby().await?.health())] {
        let url = format!("http://{address}/");
        let (dom, complaints) = run(browser, &pictures, &["--dump-dom", &url]).await?;
        ensure!(dom.contains("id=\"takeovers\""), "{who}: the browser sees\n{dom}");
        ensure!(!complaints.contains("Content Security Policy"), "{who}: the browser complains: {complaints}");
        // The whole page, as wide as a desktop and as a phone.
        for (name, size) in [("wide", "1200,1700"), ("narrow", "390,2600")] {
            let picture = pictures.join(format!("{who}-{name}.png"));
            let (screenshot, size) = (format!("--screenshot={}", picture.display()), format!("--window-size={size}"));
            run(browser, &pictures, &[&screenshot, &size, &url]).await?;
            let bytes = fs::metadata(&picture).with_context(|| format!("no picture {}", picture.display()))?.len();
            ensure!(bytes > 10_000, "{}: {bytes} bytes is an empty page", picture.display());
        }
    }
    let page = web::get(&leader.health(), "/").await?.body;
    let style = web::get(&leader.health(), "/status.css").await?.body;
    figures_stay_whole(browser, &pictures, &format!("{page}<style>{style}</style>")).await
}

/// Measures a copy, because the page itself allows no script.
async fn figures_stay_whole(browser: &str, folder: &Path, page: &str) -> Result<()> {
    let file = folder.join("phone.html");
    let escaped = page.replace('&', "&amp;").replace('"', "&quot;");
    fs::write(&file, include_str!("phone.html").replace("{page}", &escaped))?;
    let (dom, _) = run(browser, folder, &["--dump-dom", &format!("file://{}", file.display())]).await?;
    ensure!(dom.contains("<title>whole</title>"), "at a width of 390 pixels, the browser sees\n{dom}");
    Ok(())
}

fn runs(name: &str) -> bool {
    Command::new(name).arg("--version").output().is_ok_and(|output| output.status.success())
}

async fn run(browser: &str, profile: &Path, arguments: &[&str]) -> Result<(String, String)> {
    let child = tokio::process::Command::new(browser)
        .args(["--headless", "--no-sandbox", "--disable-gpu", "--hide-scrollbars", "--enable-logging=stderr"])
        .arg(format!("--user-data-dir={}", profile.join("profile").display()))
        .args(arguments)
        .kill_on_drop(true)
        .output();
    let output =
        tokio::time::timeout(Duration::from_secs(60), child).await.context("the browser did not end within 60 s")??;
    ensure!(output.status.success(), "{browser}: {}", String::from_utf8_lossy(&output.stderr));
    Ok((String::from_utf8(output.stdout)?, String::from_utf8_lossy(&output.stderr).into_owned()))
}
