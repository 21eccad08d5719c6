use proptest::prelude::*;

use super::*;

/// A node whose seed the test knows.
struct Node {
    seed: Seed,
    identity: SeedIdentity,
    in_token: bool,
}

impl Node {
    fn new(byte: u8) -> Self {
        let seed = Zeroizing::new([byte; 32]);
        let identity = SeedIdentity::new(&seed).unwrap();
        Self { seed, identity, in_token: false }
    }

    fn id(&self) -> PublicKey {
        self.identity.public_key()
    }
}

fn shares(node: &Node, threshold: u8, count: u8) -> Vec<Share> {
    let source = Source {
        network: Network::Regtest,
        identity: &node.identity,
        identity_in_token: node.in_token,
        seed: &node.seed,
    };
    split(&source, Quorum::new(threshold, count).unwrap(), 1_795_252_393).unwrap()
}

fn lines(share: &Share) -> Vec<String> {
    share.to_text().lines().filter(|line| line.starts_with(text::PREFIX)).map(Into::into).collect()
}

/// The input is a share's text, or its bytes, which then get valid checksums.
#[test]
fn fuzz_shares() {
    holdfast_fuzz::fuzz(|| {
        let genuine = include_str!("fixtures/share-1-of-3.txt");
        let bytes = text::decode::<{ share::LENGTH }>(genuine).unwrap().to_vec();
        let expected = Share::parse(genuine).unwrap();
        let target = move |input: &[u8]| {
            for text in [String::from_utf8_lossy(input).into_owned(), text::encode(input).to_string()] {
                let Ok(share) = Share::parse(&text) else { continue };
                assert_eq!((share.common(), share.index()), (expected.common(), 1), "a forged share counts");
            }
        };
        (vec![genuine.into(), bytes], target)
    });
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Any k shares restore the seed, in any order, after being printed and typed in again. Fewer do not.
    #[test]
    fn enough_shares_give_the_seed_and_fewer_do_not(
        byte in 1u8..,
        (threshold, count) in (2u8..=9).prop_flat_map(|count| (2..=count, Just(count))),
        order in any::<prop::sample::Index>(),
        rotate in any::<prop::sample::Index>(),
    ) {
        let node = Node::new(byte);
        let shares = shares(&node, threshold, count);
        let mut shares: Vec<_> = shares.iter().map(|share| Share::parse(&share.to_text()).unwrap()).collect();
        let by = rotate.index(shares.len());
        shares.rotate_left(by);
        let last = shares.len() - 1;
        shares.swap(order.index(last), last);
        for given in 0..shares.len() {
            let result = join(&shares[..given]);
            match given {
                0 => prop_assert_eq!(result, Err(JoinError::None)),
                _ if given >= threshold.into() => prop_assert_eq!(*result.unwrap(), *node.seed),
                _ => {
                    let Err(JoinError::TooFew { given: counted, needed, .. }) = result else { panic!("{given} shares") };
                    prop_assert_eq!((counted, needed), (given, threshold.into()));
                }
            }
        }
        prop_assert!(restores(&shares, &node.seed).unwrap());
    }

    #[test]
    fn a_typing_mistake_is_found_in_its_line(line in 0usize..6, at in any::<prop::sample::Index>(), to in any::<prop::sample::Index>()) {
        const ALPHABET: &[u8] = b"qpzry9x8gf2tvdw0s3jn54khce6mua7l";
        let share = shares(&Node::new(7), 2, 2).remove(0);
        let mut lines = lines(&share);
        let mut wrong = lines[line].clone().into_bytes();
        let at = 8 + at.index(wrong.len() - 8);
        let to = ALPHABET[to.index(ALPHABET.len())];
        prop_assume!(wrong[at] != to);
        wrong[at] = to;
        lines[line] = String::from_utf8(wrong).unwrap();
        match Share::parse(&lines.join("\n")).map(|_| ()) {
            Err(ShareError::Text(TextError::Line { line: named, .. })) => prop_assert_eq!(named, line + 1),
            other => prop_assert!(false, "{:?}", other),
        }
    }

    /// The checksums are valid, but the node did not sign these bytes.
    #[test]
    fn a_share_with_a_changed_bit_is_refused(bit in 0..share::LENGTH * 8) {
        let share = shares(&Node::new(7), 2, 2).remove(0);
        let mut bytes = text::decode::<{ share::LENGTH }>(&share.to_text()).unwrap();
        bytes[bit / 8] ^= 1 << (bit % 8);
        prop_assert!(Share::parse(&text::encode(bytes.as_slice())).is_err());
    }

    #[test]
    fn no_text_is_taken_for_a_share(text in any::<String>()) {
        prop_assert!(Share::parse(&text).is_err());
    }
}

#[test]
fn lines_may_come_in_any_order_in_capitals_and_twice() {
    let node = Node::new(7);
    let shares = shares(&node, 2, 3);
    let mut shaped = lines(&shares[0]);
    shaped.reverse();
    shaped.push(shaped[0].clone());
    let shaped: Vec<_> = shaped.iter().map(|line| format!("  {}\r\n\n# a note", line.to_uppercase())).collect();
    let typed = Share::parse(&shaped.join("\n")).unwrap();
    assert_eq!(*join(&[typed, shares[2].clone()]).unwrap(), *node.seed);

    let mut spaced = lines(&shares[0]);
    spaced[2].insert(30, ' ');
    assert!(Share::parse(&spaced.join("\n")).is_ok());
}

#[test]
fn missing_and_foreign_lines_are_named() {
    let node = Node::new(7);
    let shares = shares(&node, 2, 3);
    let (first, second) = (lines(&shares[0]), lines(&shares[1]));
    let parse = |lines: &[String]| Share::parse(&lines.join("\n")).map(|_| ()).unwrap_err();
    assert_eq!(parse(&[]), ShareError::Text(TextError::NoLines));
    assert_eq!(parse(&first[..5]), ShareError::Text(TextError::Missing(6)));
    assert_eq!(parse(&[&first[..1], &first[2..]].concat()), ShareError::Text(TextError::Missing(2)));
    assert_eq!(parse(&[&first[..], &second[5..]].concat()), ShareError::Text(TextError::Contradiction(6)));
    // A line of another share has a valid checksum, so only the signature reveals it.
    let node_id = node.id();
    assert_eq!(parse(&[&first[..5], &second[5..]].concat()), ShareError::NotAuthentic(node_id));
    assert!(matches!(
        parse(&["bc1qw508d6qejxtdg4y5r3zarvary0c5xw7kv8f3t4".into()]),
        ShareError::Text(TextError::Line { line: 1, .. })
    ));
}

#[test]
fn shares_that_do_not_belong_together_are_refused() {
    let node = Node::new(7);
    let (one, two) = (shares(&node, 2, 3), shares(&node, 2, 3));
    let other_node = shares(&Node::new(8), 2, 3);
    assert!(matches!(join(&[one[0].clone(), two[1].clone()]), Err(JoinError::Mixed { .. })));
    assert!(matches!(join(&[one[0].clone(), other_node[1].clone()]), Err(JoinError::Mixed { .. })));
    assert_eq!(join(&[one[0].clone(), one[0].clone()]), Err(JoinError::Twice { index: 1 }));
}

#[test]
fn a_token_s_identity_is_not_in_the_backup() {
    let node = Node { in_token: true, ..Node::new(7) };
    let shares = shares(&node, 2, 2);
    assert!(shares[0].to_text().contains("NOT in this backup"));
    assert_eq!(join(&shares), Err(JoinError::IdentityInToken(node.id())));
    let (seed, node_id) = join_as_another_node(&shares).unwrap();
    assert_eq!((*seed, node_id), (*node.seed, SeedIdentity::new(&node.seed).unwrap().public_key()));
    assert!(restores(&shares, &node.seed).unwrap());
}

#[test]
fn quorums_that_would_protect_nothing_are_refused() {
    for (threshold, shares) in [(0, 0), (0, 3), (1, 1), (1, 3), (4, 3)] {
        assert!(Quorum::new(threshold, shares).is_err(), "{threshold} of {shares}");
    }
    for (threshold, shares) in [(2, 2), (3, 5), (255, 255)] {
        assert!(Quorum::new(threshold, shares).is_ok());
    }
    let node = Node::new(7);
    assert_eq!(*join(&shares(&node, 255, 255)).unwrap(), *node.seed);
}

#[test]
fn no_share_shows_the_seed_and_each_says_what_it_is() {
    let node = Node::new(7);
    for (index, share) in (1..).zip(shares(&node, 3, 5)) {
        let text = share.to_text();
        assert!(text.starts_with(&format!("# Share {index} of 5 ")) && text.contains("Any 3 shares"));
        assert!(text.contains(&node.id().to_string()) && text.contains("2026-11-21T09:13:13Z"));
        assert!(!text.contains(&hex::encode(*node.seed)));
        assert!(text.lines().all(|line| line.len() <= 160));
    }
}

/// Shares lie in safes for years. These are in the first version of the format.
#[test]
fn old_shares_restore_their_seed() {
    let old = [include_str!("fixtures/share-1-of-3.txt"), include_str!("fixtures/share-3-of-3.txt")];
    let shares = old.map(|text| Share::parse(text).unwrap());
    let seed = join(&shares).unwrap();
    let node_id = "0208ea49bf6523cd31aa75f81295f14c1dfa4f555958c188993343d28af90ca185";
    assert_eq!(SeedIdentity::new(&seed).unwrap().public_key().to_string(), node_id);
}
