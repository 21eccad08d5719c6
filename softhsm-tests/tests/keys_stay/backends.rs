//! One story on every custody backend. Two signers and two replicas pay, lose the leader, lose a signer, and pay again.
//! Then custody is away for a while, and the node resumes as `docs/how-to/custody/keys.md` says.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::Result;
use holdfast_local::{Custody, Deployment, Probe, Signer, web};
use holdfast_softhsm_tests::{PROMPT, Scene};
use tokio::task::block_in_place;

/// systemd restarts a signer that ends with this exit code.
const UNAVAILABLE: i32 = 69;
/// A signer that no request reaches notices a change of its token only at its next self-test.
const NOTICE: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread")]
async fn p7_a_node_fails_over_on_pkcs11() -> Result<()> {
    story(Custody::Pkcs11, "pkcs11").await
}

#[tokio::test(flavor = "multi_thread")]
async fn p7_a_node_fails_over_on_kms() -> Result<()> {
    story(Custody::AwsKms, "aws-kms").await
}

#[tokio::test(flavor = "multi_thread")]
async fn p7_a_node_fails_over_on_secrets_manager() -> Result<()> {
    story(Custody::AwsSecretsManager, "aws-secretsmanager").await
}

#[tokio::test(flavor = "multi_thread")]
async fn p7_a_node_fails_over_on_a_file() -> Result<()> {
    story(Custody::File, "file").await
}

async fn story(custody: Custody, backend: &str) -> Result<()> {
    let builder = Deployment::builder().replicas(2).signers(2).custody(custody);
    let scene = Scene::start(builder.counterparties(&["alice", "bob"]).durable(false)).await?.open_channels().await?;
    let status = scene.ok(&["signer", "status"]);
    assert!((0..2).all(|signer| status["signers"][signer]["custody"] == backend), "{status}");
    let node_id = scene.node_id().await?;

    lose_the_leader_and_a_signer(&scene).await?;
    match custody {
        Custody::Pkcs11 => a_deposit_waits_for_a_token(&scene).await?,
        Custody::AwsKms | Custody::AwsSecretsManager => {
            let aws = scene.moto().process();
            only_a_start_needs_custody(&scene, || aws.freeze(), || aws.thaw()).await?;
        }
        Custody::File => {
            let rename = |from: &str, to: &str| -> Result<()> {
                let mut homes = scene.signers().iter().filter_map(|signer| signer.configuration().parent());
                Ok(homes.try_for_each(|home| fs::rename(home.join(from), home.join(to)))?)
            };
            only_a_start_needs_custody(&scene, || rename("seed.sealed", "away"), || rename("away", "seed.sealed"))
                .await?;
        }
    }

    pay_and_receive(&scene).await?;
    assert_eq!(scene.node_id().await?, node_id);
    // A call of the killed leader can arrive after its successor has announced the next term.
    scene.check_journal(&["term"])
}

async fn lose_the_leader_and_a_signer(scene: &Scene) -> Result<()> {
    let mut stream = scene.stream().await?;
    stream.settles_after(scene, Instant::now()).await?;
    scene.take_over().await?;
    stream.settles_after(scene, Instant::now()).await?;
    let signer = scene.busy_signer().await?;
    signer.kill()?;
    stream.settles_after(scene, Instant::now()).await?;
    stream.finish(scene).await?;
    signer.start().await
}

/// The node key is in the tokens, and decrypts each incoming onion. Either token is enough, and no running signer restarts.
async fn a_deposit_waits_for_a_token(scene: &Scene) -> Result<()> {
    let [first, second] = scene.signers() else { panic!("two signers") };
    let alice = scene.alice();
    first.token().pull()?;
    pay_and_receive(scene).await?;

    let invoice = scene.invoice(1_000_000, "paid while both tokens are away").await?;
    second.token().pull()?;
    let hash = alice.pay(&invoice.invoice).await?;
    for signer in [first, second] {
        let blames_custody = async || {
            let answer = web::get(&signer.health(), "/readyz").await?;
            Ok(Probe::when(answer.status == 503 && answer.body.contains("custody"), (), || format!("{answer:?}")))
        };
        scene.wait_for("a signer to miss its token", NOTICE, blames_custody).await?;
    }
    cannot_restart(second)?;
    assert_eq!(alice.outcomes(hash), [], "a deposit ended without any token");

    first.token().plug_in()?;
    let outcome = scene.explain(alice.outcome(hash, NOTICE).await)?;
    assert!(outcome.is_success(), "{outcome:?}");
    second.token().plug_in()?;
    second.start().await?;
    first.ready().await
}

/// A running signer has all keys in its memory, so even a takeover works while custody is away.
async fn only_a_start_needs_custody(
    scene: &Scene,
    take_away: impl FnOnce() -> Result<()>,
    bring_back: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let [first, second] = scene.signers() else { panic!("two signers") };
    take_away()?;
    cannot_restart(first)?;
    scene.take_over().await?;
    pay_and_receive(scene).await?;

    bring_back()?;
    first.start().await?;
    // The story's last payments then depend on the signer that has just opened its keys.
    second.kill()
}

fn cannot_restart(signer: &Signer) -> Result<()> {
    signer.kill()?;
    // By default, it would wait 30 seconds for AWS.
    let settings = fs::read_to_string(signer.configuration())?;
    fs::write(signer.configuration(), settings.replace("\nregion = ", "\ntimeout_ms = 1000\nregion = "))?;
    signer.process().start()?;
    let status = block_in_place(|| signer.process().wait_exit(PROMPT))?;
    assert_eq!(status.code(), Some(UNAVAILABLE), "{}", signer.process().log_tail(3));
    Ok(fs::write(signer.configuration(), settings)?)
}

async fn pay_and_receive(scene: &Scene) -> Result<()> {
    scene.channels_usable(2).await?;
    scene.pay(&scene.alice().invoice(1_000_000, "a withdrawal").await?).await?;
    scene.receive(scene.alice(), 1_000_000).await
}
