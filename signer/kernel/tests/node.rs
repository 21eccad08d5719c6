//! A node whose HTLCs are one coin each, and have one of two hashes. It has no cover rules.

use holdfast_signer_kernel::{
    Book, ChannelId, Direction, Funding, Grant, Hash, Kernel, Limit, LimitUsage, PaidFrom, Part, Payer, Sums, World,
};

pub const COIN: u64 = 10_000;
pub const HASHES: [Hash; 2] = [[0; 32], [1; 32]];

pub fn msat(coins: u8) -> u64 {
    u64::from(coins) * COIN
}

/// The HTLCs of one hash in one transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Htlcs {
    pub offered: u8,
    pub paid: u8,
    pub incoming: u8,
    pub settled: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Transaction {
    pub balance: u8,
    pub htlcs: [Htlcs; 2],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Stage {
    /// The funding is not on the chain.
    Promised,
    Open,
    Closed,
    Breached,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Channel {
    /// Each unrevoked commitment with its side, the oldest first.
    pub live: Vec<(usize, Transaction)>,
    pub book: Book,
    pub stage: Stage,
}

impl Channel {
    pub fn new(balance: u8, sides: usize) -> Self {
        let live = (0..sides).map(|side| (side, Transaction { balance, ..Transaction::default() })).collect();
        Self { live, book: Book::funded_with(msat(balance)), stage: Stage::Open }
    }

    pub fn htlcs(&self, hash: usize) -> impl Iterator<Item = Htlcs> {
        self.live.iter().map(move |(_, transaction)| transaction.htlcs[hash])
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Node {
    pub channels: Vec<Channel>,
    /// The size of each [`Limit`], in coins.
    pub limits: [Option<u8>; 4],
    pub grants: [Option<Grant>; 2],
    pub purses: LimitUsage,
    pub day: u64,
    /// What is left of the order for the first hash, and what it has spent, if it was carried out.
    pub order_msat: u64,
    pub order_spent_msat: Option<u64>,
    pub has_ordered_rebalances: bool,
    pub receipts_msat: u64,
}

impl Node {
    pub fn kernel(&mut self) -> Kernel<&mut Self> {
        Kernel(self)
    }

    pub fn raise(&mut self, hash: usize, purse: PaidFrom, coins: u8) -> bool {
        self.kernel().raise(&HASHES[hash], purse, msat(coins), Payer::Purse).is_ok()
    }

    /// Changes a channel's commitments, and returns whether the kernel agrees. A refusal changes nothing.
    pub fn step(&mut self, of: usize, change: impl FnOnce(&mut Vec<(usize, Transaction)>)) -> bool {
        let mut next = self.clone();
        let Channel { live, book, .. } = &mut next.channels[of];
        change(live);
        if book.follow(live.iter().map(|(_, it)| (msat(it.balance), sums(&it.htlcs)))) > 0
            || HASHES.iter().any(|hash| next.kernel().missing_msat(hash) > 0)
        {
            return false;
        }
        next.book_all();
        *self = next;
        true
    }

    /// Lets blocks leave a channel with this one transaction.
    pub fn confirm(&mut self, of: usize, stage: Stage, transaction: Transaction) {
        let drawn = HASHES.map(|hash| (hash, self.kernel().drawn_msat(&hash)));
        self.channels[of] = Channel { live: vec![(0, transaction)], book: Book::default(), stage };
        drawn.iter().for_each(|(hash, msat)| self.kernel().follow_chain(hash, *msat));
        self.book_all();
    }

    pub fn book_all(&mut self) {
        for hash in &HASHES {
            self.receipts_msat += self.kernel().book_arrivals(hash);
            self.kernel().book_spending(hash);
        }
    }
}

fn sums(htlcs: &[Htlcs]) -> Sums {
    let sum = |count: fn(&Htlcs) -> u8| msat(htlcs.iter().map(count).sum());
    Sums { offered_msat: sum(|it| it.offered), paid_msat: sum(|it| it.paid), settled_msat: sum(|it| it.settled) }
}

impl World for &mut Node {
    type Refusal = ();

    fn day(&self) -> u64 {
        self.day
    }

    fn limit_msat(&self, limit: Limit) -> Option<u64> {
        self.limits[limit as usize].map(msat)
    }

    fn purses(&self) -> LimitUsage {
        self.purses
    }

    fn store_purses(&mut self, purses: LimitUsage) {
        self.purses = purses;
    }

    fn grant(&self, hash: &Hash) -> Option<Grant> {
        self.grants[usize::from(hash[0])]
    }

    fn store_grant(&mut self, hash: &Hash, grant: Option<Grant>) {
        self.grants[usize::from(hash[0])] = grant;
    }

    fn parts(&self, hash: &Hash) -> Vec<Part> {
        let hash = usize::from(hash[0]);
        let busy = (0..).zip(&self.channels).filter(|(_, of)| of.htlcs(hash).any(|it| it != Htlcs::default()));
        let part = |(id, channel): (u8, &Channel)| Part {
            channel: [id; 32],
            book: channel.book,
            funding: if channel.stage == Stage::Promised { Funding::Awaited } else { Funding::Confirmed },
            transactions: channel.htlcs(hash).map(|htlcs| sums(&[htlcs])).collect(),
            is_sending: channel.htlcs(hash).any(|htlcs| htlcs.offered > 0),
            is_receiving: channel.htlcs(hash).any(|htlcs| htlcs.incoming > 0),
        };
        busy.map(part).collect()
    }

    fn book(&mut self, channel: &ChannelId, hash: &Hash, direction: Direction, book: Book) {
        let channel = &mut self.channels[usize::from(channel[0])];
        channel.book = book;
        for (_, transaction) in &mut channel.live {
            let htlcs = &mut transaction.htlcs[usize::from(hash[0])];
            match direction {
                Direction::Incoming => htlcs.settled = 0,
                Direction::Outgoing => htlcs.paid = 0,
            }
        }
    }

    fn take_from_order(&mut self, hash: &Hash, msat: u64) -> Result<(), ()> {
        if *hash != HASHES[0] || msat > self.order_msat {
            return Err(());
        }
        self.order_msat -= msat;
        Ok(())
    }

    fn return_to_order(&mut self, _: &Hash, msat: u64) {
        self.order_msat += msat;
    }

    fn spend_order(&mut self, _: &Hash, msat: u64) {
        *self.order_spent_msat.get_or_insert(0) += msat;
    }

    fn use_rebalance(&mut self, _: &Hash, msat: u64) -> u64 {
        if self.has_ordered_rebalances { msat } else { 0 }
    }
}
