//! The terminal: shows the picture, and passes on the keys.
#![allow(clippy::disallowed_methods, reason = "a person looks at it in real time")]

use std::io::{self, IsTerminal};
use std::time::Duration;

use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEventKind, KeyModifiers};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::{Picture, draw};

/// Whether there is a terminal that can show the picture.
#[must_use]
pub fn is_usable() -> bool {
    let is_dumb = std::env::var("TERM").is_ok_and(|kind| kind == "dumb" || kind.is_empty());
    io::stdout().is_terminal() && io::stdin().is_terminal() && !is_dumb
}

/// The terminal. When it is dropped, the terminal looks as it did before.
#[derive(Debug)]
pub struct Terminal {
    terminal: DefaultTerminal,
    keys: mpsc::UnboundedReceiver<char>,
}

impl Terminal {
    /// Takes over the whole terminal.
    pub fn open() -> io::Result<Self> {
        let terminal = ratatui::try_init()?;
        let (sender, keys) = mpsc::unbounded_channel();
        // It ends with the process: nothing can interrupt the read.
        drop(std::thread::spawn(move || {
            while let Ok(event) = event::read() {
                if let Some(key) = key_of(&event)
                    && sender.send(key).is_err()
                {
                    return;
                }
            }
        }));
        Ok(Self { terminal, keys })
    }

    /// Shows the picture.
    pub fn draw(&mut self, picture: &Picture<'_>) -> io::Result<()> {
        self.terminal.draw(|frame| draw(frame, picture)).map(drop)
    }

    /// Waits until somebody wants to quit.
    pub async fn quit(&mut self) {
        while self.keys.recv().await.is_some_and(|key| key != 'q') {}
    }

    /// Waits for a key, but not longer than this. Ctrl-C counts as `q`.
    pub async fn key(&mut self, wait: Duration) -> Option<char> {
        timeout(wait, self.keys.recv()).await.ok().flatten()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        ratatui::restore();
    }
}

fn key_of(event: &Event) -> Option<char> {
    let Event::Key(key) = event else { return None };
    if key.kind == KeyEventKind::Release {
        return None;
    }
    let is_plain = key.modifiers.difference(KeyModifiers::SHIFT).is_empty();
    if key.code == KeyCode::Esc {
        return Some('q');
    }
    let KeyCode::Char(letter) = key.code else { return None };
    let ends = key.modifiers == KeyModifiers::CONTROL && ['c', 'd'].contains(&letter);
    if ends { Some('q') } else { is_plain.then(|| letter.to_ascii_lowercase()) }
}
