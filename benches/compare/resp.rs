//! Two clients for Valkey's protocol, RESP: a connection for one caller, and a pipeline that many callers share.
//!
//! The pipeline does what Meridian's libraries do: it sends all commands that wait in one write.

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::{Buf as _, Bytes, BytesMut};
use meridian::env;
use std::{collections::VecDeque, fmt::Write as _, iter, ops::Range};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::{mpsc, oneshot},
    task::yield_now,
};

/// Most commands that wait for a pipeline to send them.
const WAITING_MAX: usize = 1024;
/// Free room for each read from a socket.
const READ_BYTES: usize = 64 << 10;
/// Room for the count or the length before each word of a command, and for the line ends.
const FRAMING_BYTES: usize = 16;

/// The result of a command.
pub(crate) enum Reply {
    Nothing,
    Number(u64),
    Text(Bytes),
    Texts(Vec<Bytes>),
}

/// A reply, or the error that the server has sent.
type Answer = anyhow::Result<Reply>;

pub(crate) struct Connection {
    stream: TcpStream,
    received: BytesMut,
}

impl Connection {
    pub(crate) async fn open(address: &str) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(address).await.with_context(|| format!("connecting to {address}"))?;
        stream.set_nodelay(true)?;
        Ok(Self { stream, received: BytesMut::with_capacity(READ_BYTES) })
    }

    pub(crate) async fn call(&mut self, words: &[&[u8]]) -> Answer {
        self.stream.write_all(&encode(words)).await?;
        loop {
            if let Some(answer) = take_answer(&mut self.received)? {
                return answer;
            }
            self.receive().await?;
        }
    }

    async fn receive(&mut self) -> anyhow::Result<()> {
        self.received.reserve(READ_BYTES);
        ensure!(self.stream.read_buf(&mut self.received).await? > 0, "the server closed the connection");
        Ok(())
    }
}

struct Command {
    encoded: BytesMut,
    answer: oneshot::Sender<Answer>,
}

/// One connection for many callers. It closes when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Pipeline(mpsc::Sender<Command>);

impl Pipeline {
    pub(crate) async fn open(address: &str) -> anyhow::Result<Self> {
        let connection = Connection::open(address).await?;
        let (sender, commands) = mpsc::channel(WAITING_MAX);
        env::spawn(async move {
            if let Err(error) = serve(connection, commands).await {
                eprintln!("a pipeline to Valkey has ended: {error:#}");
            }
        });
        Ok(Self(sender))
    }

    pub(crate) async fn call(&self, words: &[&[u8]]) -> Answer {
        let (answer, answered) = oneshot::channel();
        self.0.send(Command { encoded: encode(words), answer }).await.ok().context("the pipeline has ended")?;
        answered.await.context("the pipeline has ended")?
    }
}

/// Sends commands without waiting for earlier ones, and hands out the answers, which come in the same order.
async fn serve(mut connection: Connection, mut commands: mpsc::Receiver<Command>) -> anyhow::Result<()> {
    let mut message = BytesMut::new();
    let mut in_flight = VecDeque::new();
    loop {
        tokio::select! {
            first = commands.recv() => {
                let Some(first) = first else { return Ok(()) };
                // Tokio runs a task right after the one that has woken it. Without this, each write would have one command.
                yield_now().await;
                let others = iter::from_fn(|| commands.try_recv().ok()).take(WAITING_MAX);
                for command in iter::once(first).chain(others) {
                    message.extend_from_slice(&command.encoded);
                    in_flight.push_back(command.answer);
                }
                connection.stream.write_all_buf(&mut message).await?;
            }
            received = connection.receive() => {
                received?;
                while let Some(answer) = take_answer(&mut connection.received)? {
                    let caller = in_flight.pop_front().context("an answer without a command")?;
                    let _caller_has_left = caller.send(answer);
                }
            }
        }
    }
}

fn encode(words: &[&[u8]]) -> BytesMut {
    let mut encoded = BytesMut::with_capacity(words.iter().map(|word| word.len() + FRAMING_BYTES).sum());
    let _infallible = write!(encoded, "*{}\r\n", words.len());
    for word in words {
        let _infallible = write!(encoded, "${}\r\n", word.len());
        encoded.extend_from_slice(word);
        encoded.extend_from_slice(b"\r\n");
    }
    encoded
}

/// The first line, without its end. `None` if it is not complete.
fn first_line(received: &[u8]) -> anyhow::Result<Option<&str>> {
    let end = received.windows(2).position(|two| two == b"\r\n");
    end.map(|end| std::str::from_utf8(&received[..end]).context("a line that is not text")).transpose()
}

/// The place of the text whose length stands at `at`. `None` if it is not complete.
fn find_text(received: &[u8], at: usize) -> anyhow::Result<Option<Range<usize>>> {
    let Some(line) = first_line(&received[at..])? else { return Ok(None) };
    let length: usize = line.trim_start_matches('$').parse().context("the length of a text")?;
    let start = at + line.len() + 2;
    Ok((start + length + 2 <= received.len()).then_some(start..start + length))
}

/// Removes the first answer from the received bytes. `None` if it is not complete.
fn take_answer(received: &mut BytesMut) -> anyhow::Result<Option<Answer>> {
    let Some(line) = first_line(received)? else { return Ok(None) };
    let mut end = line.len() + 2;
    let answer = match line.split_at_checked(1).context("an empty answer")? {
        ("+", _) | ("$", "-1") => Ok(Reply::Nothing),
        ("-", why) => Err(anyhow!("Valkey says: {why}")),
        (":", number) => Ok(Reply::Number(number.parse().context("a number")?)),
        ("$", _) => {
            let Some(place) = find_text(received, 0)? else { return Ok(None) };
            received.advance(place.start);
            let text = received.split_to(place.len()).freeze();
            received.advance(2);
            return Ok(Some(Ok(Reply::Text(text))));
        }
        ("*", count) => {
            let count = count.parse().context("the length of a list")?;
            let mut places = Vec::with_capacity(count);
            for _ in 0..count {
                let Some(place) = find_text(received, end)? else { return Ok(None) };
                end = place.end + 2;
                places.push(place);
            }
            let list = received.split_to(end).freeze();
            return Ok(Some(Ok(Reply::Texts(places.into_iter().map(|place| list.slice(place)).collect()))));
        }
        (other, _) => bail!("an answer that begins with {other:?}"),
    };
    received.advance(end);
    Ok(Some(answer))
}
