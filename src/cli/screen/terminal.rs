//! Displays the dashboard in full-screen mode and reads key presses.

use std::io::{self, IsTerminal};
use std::time::Duration;

use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEventKind, KeyModifiers};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::{Picture, draw};

/// Whether standard input and output are attached to a terminal that supports full-screen output.
#[must_use]
pub fn is_usable() -> bool {
    let is_dumb = std::env::var("TERM").is_ok_and(|kind| kind == "dumb" || kind.is_empty());
    io::stdout().is_terminal() && io::stdin().is_terminal() && !is_dumb
}

/// A terminal in full-screen mode. Its previous state is restored on drop.
#[derive(Debug)]
pub struct Terminal {
    terminal: DefaultTerminal,
    keys: mpsc::UnboundedReceiver<char>,
}

impl Terminal {
    /// Enters full-screen mode and starts reading key presses.
    pub fn open() -> io::Result<Self> {
        let terminal = ratatui::try_init()?;
        let (sender, keys) = mpsc::unbounded_channel();
        // The thread is detached, because its blocking read cannot be interrupted.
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

    /// Redraws the whole screen.
    pub fn draw(&mut self, picture: &Picture<'_>) -> io::Result<()> {
        self.terminal.draw(|frame| draw(frame, picture)).map(drop)
    }

    /// Waits for the user to quit, ignoring all other keys.
    pub async fn quit(&mut self) {
        while self.keys.recv().await.is_some_and(|key| key != 'q') {}
    }

    /// Waits up to `wait` for a key press. Esc, Ctrl-C and Ctrl-D are reported as `q`.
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
