//! What happens around our node between two steps of an exchange.

use super::{peer::Role, run::Run};
use crate::rng::Rng;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    Reconnect,
    Crash,
    /// They can come while LDK waits for a commit.
    Blocks(u32),
    /// The leader dies, and its successor finds so many new blocks.
    BlocksDuringTakeover(u32),
    /// So many blocks are replaced.
    Reorganisation(u32),
    /// An operator pauses the signer, and resumes it when nothing moves any more.
    Pause,
}

pub const ALL: [Interruption; 9] = {
    use Interruption::*;
    [
        Reconnect,
        Crash,
        Blocks(1),
        Blocks(6),
        BlocksDuringTakeover(6),
        Reorganisation(1),
        Reorganisation(2),
        Pause,
        Pause,
    ]
};

/// Draws one to three of these interruptions, each with the number of steps before it. Early steps are likelier, because
/// most exchanges are short.
pub fn draw(rng: &mut Rng, among: &[Interruption]) -> Vec<(Interruption, u64)> {
    let one = |rng: &mut Rng| {
        let steps = *rng.pick(&[4, 8, 20, 50]).unwrap();
        // The first step precedes the operator's orders, which a paused signer would refuse.
        (*rng.pick(among).unwrap(), 1 + rng.below(steps))
    };
    (0..=rng.below(3)).map(|_| one(rng)).collect()
}

impl Run<'_> {
    /// Counts one step, and carries out the case's interruptions that are due.
    pub fn interrupt(&mut self) {
        let Some(case) = &mut self.hostility.case else { return };
        let due: Vec<_> = case.interruptions.extract_if(.., |(_, steps)| *steps == 0).collect();
        case.interruptions.iter_mut().for_each(|(_, steps)| *steps -= 1);
        for (interruption, _) in due {
            self.log.note(|| format!("--- {interruption:?}"));
            self.carry_out(interruption);
        }
    }

    fn carry_out(&mut self, interruption: Interruption) {
        match interruption {
            Interruption::Reconnect => {
                self.disconnect(Role::Hostile);
                self.connect(Role::Hostile);
            }
            Interruption::Crash => self.crash(),
            Interruption::Blocks(blocks) => {
                let fork = self.change_chain(|chain| (0..blocks).for_each(|_| chain.mine()));
                self.show_blocks(fork);
            }
            Interruption::BlocksDuringTakeover(blocks) => {
                self.change_chain(|chain| (0..blocks).for_each(|_| chain.mine()));
                self.crash();
            }
            Interruption::Reorganisation(depth) => {
                let fork = self.change_chain(|chain| chain.reorganise(depth, || true));
                self.show_blocks(fork);
            }
            Interruption::Pause => {
                self.signer.set_paused(true);
                self.is_paused = true;
            }
        }
    }
}
