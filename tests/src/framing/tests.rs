//! The property tests. `PROPTEST_RNG_SEED` selects other cases, as for the tests with proptest.

use super::*;

/// Runs `test` with `count` generators, each for one of the `sides`.
fn for_each_case(count: usize, sides: &[Side], mut test: impl FnMut(&mut Rng, Side)) {
    let seed = std::env::var("PROPTEST_RNG_SEED").ok();
    let mut random = Rng::with_seed(seed.and_then(|it| it.parse().ok()).unwrap_or(0));
    for &side in sides.iter().cycle().take(count) {
        test(&mut random, side);
    }
}

/// Checks `input` in one piece, and in two divisions, of which one uses `Body::skip`.
fn check_divided(random: &mut Rng, side: Side, input: &[u8]) -> Relayed {
    let divisions = [random.u8(..) & !1, random.u8(..) | 1].map(Division::from_seed);
    check(side, input, &divisions).unwrap_or_else(|error| panic!("{error:?}"))
}

#[test]
fn ordinary_messages_pass_unchanged() {
    let sides = [
        Side::Requests(ForwardedFor::Off),
        Side::Answers(Request::Get),
        Side::Answers(Request::Head),
        Side::Answers(Request::Upgrade),
    ];
    for_each_case(400, &sides, |random, side| {
        let input = examples::generate(random, side, Style::Ordinary);
        let relayed = check_divided(random, side, &input);
        let output = relayed
            .messages
            .iter()
            .flat_map(|it| it.output.escape_ascii());
        let output = String::from_utf8(output.collect()).unwrap();
        assert_eq!(output, input.escape_ascii().to_string(), "{side:?}");
        let closes = |it: &Forwarded| it.closes_client || it.closes_server;
        assert!(!relayed.messages.iter().any(closes), "{output}");
    });
}

#[test]
fn valid_messages_pass_in_any_notation() {
    for_each_case(1000, &SIDES, |random, side| {
        let input = examples::generate(random, side, Style::Varied);
        let end = check_divided(random, side, &input).end;
        assert_eq!(end, End::Complete, "{side:?}: {}", input.escape_ascii());
    });
}

#[test]
fn hyper_reads_the_same_messages_as_lb_after_mutations() {
    const COUNT: usize = 4000;
    let (mut complete, mut incomplete, mut refused) = (0, 0, 0);
    for_each_case(COUNT, &SIDES, |random, side| {
        let style = [Style::Ordinary, Style::Varied][random.usize(..2)];
        let mut input = examples::generate(random, side, style);
        examples::mutate(random, &mut input);
        match check_divided(random, side, &input).end {
            End::Complete => complete += 1,
            End::Incomplete => incomplete += 1,
            End::Refused(_) => refused += 1,
        }
    });
    let counts = [complete, incomplete, refused];
    assert!(counts.iter().all(|&it| it > COUNT / 20), "{counts:?}");
}

#[test]
fn the_fuzzer_accepts_its_seeds_and_short_inputs() {
    for input in seeds().take(50).chain([vec![], vec![0], vec![0xff; 2]]) {
        check_fuzz_input(&input).unwrap();
    }
}
