//! Compares the framing of HTTP/1 in `lb-http` with hyper, for a property test and for a fuzzer.
//!
//! `relay` passes the bytes of a connection through the framing. `oracle` lets hyper read each message
//! before and after that, and `rules` says how the two readings may differ. `examples` generates messages.
//!
//! In an input of the fuzzer, byte 0 selects one of the [`SIDES`], byte 1 is the seed of the division into
//! pieces, and the rest is what arrives on the connection.

mod examples;
mod oracle;
mod relay;
mod rules;
#[cfg(test)]
mod tests;

use anyhow::{Context as _, Result, ensure};
use fastrand::Rng;
use lb_config::ForwardedFor;

use examples::Style;
use relay::{Division, End, Forwarded, Relayed};

/// The direction of the messages, and what else the framing depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Requests(ForwardedFor),
    Answers(Request),
}

/// The request to which each answer belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Request {
    Get,
    Head,
    Upgrade,
    /// A GET with `Connection: close`.
    LastGet,
    /// A GET in HTTP/1.0, with `Connection: keep-alive`.
    Http10Get,
}

const SIDES: [Side; 9] = [
    Side::Requests(ForwardedFor::Off),
    Side::Requests(ForwardedFor::Append),
    Side::Requests(ForwardedFor::Replace),
    Side::Requests(ForwardedFor::IfNone),
    Side::Answers(Request::Get),
    Side::Answers(Request::Head),
    Side::Answers(Request::Upgrade),
    Side::Answers(Request::LastGet),
    Side::Answers(Request::Http10Get),
];

/// The address of the client.
const CLIENT: [u8; 4] = [192, 0, 2, 7];

/// Stands for the next message of a connection. A message with a wrong end would include some of it.
const NEXT: &[u8] = b"NEXT";

/// Passes an input of the fuzzer through the framing, and checks the result.
///
/// # Errors
/// hyper reads other messages than `lb`, or the result depends on the division.
pub fn check_fuzz_input(input: &[u8]) -> Result<()> {
    if let Some((&[side, division], bytes)) = input.split_first_chunk() {
        let side = SIDES[usize::from(side) % SIDES.len()];
        check(side, bytes, &[Division::from_seed(division)])?;
    }
    Ok(())
}

/// Returns the initial inputs of the fuzzer.
pub fn seeds() -> impl Iterator<Item = Vec<u8>> {
    (0..600).map(|seed| {
        let mut random = Rng::with_seed(seed);
        let side = random.usize(..SIDES.len());
        let style = [Style::Ordinary, Style::Varied][random.usize(..2)];
        let mut bytes = examples::generate(&mut random, SIDES[side], style);
        if random.bool() {
            examples::mutate(&mut random, &mut bytes);
        }
        [&[side as u8, random.u8(..)], &bytes[..]].concat()
    })
}

/// Checks the framing with `input` in one piece and in each of the `divisions`. Returns the result for
/// one piece.
fn check(side: Side, input: &[u8], divisions: &[Division]) -> Result<Relayed> {
    let describe = |division| format!("{side:?}, {division:?}: \"{}\"", input.escape_ascii());
    let whole = relay::relay(side, input, Division::WHOLE);
    check_messages(side, input, &whole).with_context(|| describe(Division::WHOLE))?;
    for &division in divisions {
        let divided = relay::relay(side, input, division);
        check_division(side, input, &whole, &divided).with_context(|| describe(division))?;
    }
    Ok(whole)
}

/// Checks that hyper reads the same messages in the input and in the output.
fn check_messages(side: Side, input: &[u8], relayed: &Relayed) -> Result<()> {
    let mut rest = input;
    for message in &relayed.messages {
        check_message(side, rest, message)
            .with_context(|| format!("lb forwards \"{}\"", message.output.escape_ascii()))?;
        rest = &rest[message.input_length..];
    }
    if relayed.end == End::Incomplete {
        let sent = oracle::read_input(side, rest);
        ensure!(sent.is_none(), "lb waits for more of {sent:#?}");
    }
    // Only a reset can show a client of HTTP/1.0 that an answer without a length is incomplete.
    if side != Side::Answers(Request::Http10Get) && !relayed.unfinished_output.is_empty() {
        let received = oracle::read_output(side, &relayed.unfinished_output);
        ensure!(received.is_none(), "a part looks complete: {received:#?}");
    }
    Ok(())
}

/// Checks the message at the start of `input`.
fn check_message(side: Side, input: &[u8], message: &Forwarded) -> Result<()> {
    let sent = oracle::read_input(side, &[input, NEXT].concat());
    let mut sent = sent.context("hyper refuses the input")?;
    let ends_with_connection = sent.remove_end(NEXT);
    let length = input.len() - sent.unread.saturating_sub(NEXT.len());
    ensure!(
        message.input_length == length,
        "the input ends after {} bytes for lb, and after {length} for hyper",
        message.input_length
    );
    let received = oracle::read_output(side, &[&message.output, NEXT].concat());
    let mut received = received.context("hyper refuses the output")?;
    let has_end = match received.remove_end(NEXT) {
        true => side == Side::Answers(Request::Http10Get) && message.closes_client,
        false => received.unread == NEXT.len(),
    };
    ensure!(has_end, "the output has another end for hyper");
    ensure!(
        message.closes_server || !ends_with_connection,
        "lb keeps a connection that has ended"
    );
    rules::compare(side, sent, received, message)
}

/// Checks that the results are equal, except for the chunks of an answer that ends with its connection.
fn check_division(side: Side, input: &[u8], whole: &Relayed, divided: &Relayed) -> Result<()> {
    if divided == whole {
        return Ok(());
    }
    check_messages(side, input, divided)?;
    let mut divided = divided.clone();
    if let (Some(last), Some(expected)) = (divided.messages.last_mut(), whole.messages.last()) {
        let rest = &input[input.len() - last.input_length..];
        let sent = oracle::read_input(side, &[rest, NEXT].concat());
        if sent.is_some_and(|mut it| it.remove_end(NEXT)) {
            last.output.clone_from(&expected.output);
        }
    }
    ensure!(divided == *whole, "{divided:?} differs from {whole:?}");
    Ok(())
}
