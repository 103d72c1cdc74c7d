//! A headless Chromium for tests of the web page.
//!
//! It is controlled with the DevTools protocol over a pipe, which needs no port and no other crate:
//! messages are JSON, separated by a zero byte. The browser runs in a namespace of the lab and has
//! no other network.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use crate::lab::{Lab, Namespace};
use crate::wait::{wait_for, wait_uninterrupted};

/// Timeout for every command.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Shell script that starts Chromium with the pipes where it expects them: it reads commands from
/// file descriptor 3 and writes messages to file descriptor 4.
const PIPE_SCRIPT: &str = r#"exec "$0" "$@" 3<&0 4>&1 0</dev/null 1>&2"#;
const FLAGS: [&str; 8] = [
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--remote-debugging-pipe",
];

/// Value of the CSS media feature `prefers-color-scheme`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ColorScheme {
    /// Dark text on a light background.
    Light,
    /// Light text on a dark background.
    Dark,
}

/// A tab of a [`Browser`].
#[derive(Debug)]
pub struct Tab {
    session: Option<String>,
}

/// A browser. Its methods apply to the selected tab. The browser exits when this is dropped.
#[derive(Debug)]
pub struct Browser {
    child: Child,
    commands: ChildStdin,
    messages: Receiver<Value>,
    session: Option<String>,
    last_command_id: u64,
    errors: Vec<String>,
}

impl Browser {
    /// Starts Chromium in `namespace` with a new profile.
    pub fn start(lab: &Lab, namespace: &Namespace) -> Result<Self> {
        let profile = lab.run_directory().join("chromium");
        let log = lab.run_directory().join("chromium.log");
        let mut command = Command::new("sh");
        command.args(["-c", PIPE_SCRIPT, "chromium"]).args(FLAGS);
        if rustix::process::geteuid().is_root() {
            // As root, Chromium only starts without its sandbox.
            command.arg("--no-sandbox");
        }
        command.arg(format!("--user-data-dir={}", profile.display()));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = namespace.spawn_piped(command, &log)?;
        let commands = child.stdin.take().context("stdin is a pipe")?;
        let mut answers = BufReader::new(child.stdout.take().context("stdout is a pipe")?);
        let (sender, messages) = channel();
        thread::spawn(move || {
            let mut message = Vec::new();
            while answers
                .read_until(0, &mut message)
                .is_ok_and(|length| length > 0)
            {
                message.pop();
                let Ok(parsed) = serde_json::from_slice(&message) else {
                    break;
                };
                if sender.send(parsed).is_err() {
                    break;
                }
                message.clear();
            }
        });
        let mut browser = Self {
            child,
            commands,
            messages,
            session: None,
            last_command_id: 0,
            errors: Vec::new(),
        };
        browser.add_tab()?;
        Ok(browser)
    }

    /// Opens an empty tab, and selects it. Returns the tab that was selected before.
    pub fn add_tab(&mut self) -> Result<Tab> {
        let session = self.session.take();
        let page = self.call("Target.createTarget", json!({ "url": "about:blank" }))?;
        let page = json!({ "targetId": page["targetId"], "flatten": true });
        let response = self.call("Target.attachToTarget", page)?;
        self.session = response["sessionId"].as_str().map(str::to_owned);
        for domain in ["Page", "Runtime", "Log"] {
            self.call(&format!("{domain}.enable"), json!({}))?;
        }
        Ok(Tab { session })
    }

    /// Closes the selected tab, and selects `next`.
    pub fn close_tab(&mut self, next: Tab) -> Result<()> {
        self.call("Page.close", json!({}))?;
        self.session = next.session;
        self.call("Page.bringToFront", json!({}))?;
        Ok(())
    }

    /// Sets the size of the window in CSS pixels.
    pub fn resize(&mut self, width: u32, height: u32) -> Result<()> {
        let size = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600 });
        self.call("Emulation.setDeviceMetricsOverride", size)?;
        Ok(())
    }

    /// Sets `prefers-color-scheme`.
    pub fn set_color_scheme(&mut self, scheme: ColorScheme) -> Result<()> {
        let value = match scheme {
            ColorScheme::Light => "light",
            ColorScheme::Dark => "dark",
        };
        let feature = json!({ "name": "prefers-color-scheme", "value": value });
        self.call(
            "Emulation.setEmulatedMedia",
            json!({ "features": [feature] }),
        )?;
        Ok(())
    }

    /// Opens a page.
    pub fn open(&mut self, url: &str) -> Result<()> {
        let response = self.call("Page.navigate", json!({ "url": url }))?;
        let error = &response["errorText"];
        ensure!(error.is_null(), "cannot open {url}: {error}");
        Ok(())
    }

    /// Evaluates a JavaScript expression in the page and returns its value. Waits for promises.
    pub fn evaluate(&mut self, expression: &str) -> Result<Value> {
        let expression =
            json!({ "expression": expression, "returnByValue": true, "awaitPromise": true });
        let mut response = self.call("Runtime.evaluate", expression)?;
        if let Some(exception) = response.get("exceptionDetails") {
            bail!("{}", exception["exception"]["description"]);
        }
        Ok(response["result"]["value"].take())
    }

    /// Returns the text of the first element that matches the selector, or an empty string.
    pub fn text(&mut self, selector: &str) -> Result<String> {
        let selector = Value::from(selector);
        let text = self.evaluate(&format!(
            "document.querySelector({selector})?.textContent ?? ''"
        ))?;
        Ok(text.as_str().unwrap_or_default().to_owned())
    }

    /// Waits until an expression is true.
    pub fn wait_until(&mut self, time_limit: Duration, expression: &str) -> Result<()> {
        let mut last_value = Ok(Value::Null);
        let result = wait_for(time_limit, || {
            last_value = self.evaluate(expression);
            matches!(last_value, Ok(Value::Bool(true))).then_some(())
        });
        if result.is_none() {
            let page = self.evaluate("document.body.innerText")?;
            let page = page.as_str().unwrap_or_default();
            bail!("timeout: {expression} is {last_value:?}; text of the page:\n{page}");
        }
        Ok(())
    }

    /// Presses and releases a key, with a name as in `KeyboardEvent.key`: `Tab` or `Enter`.
    pub fn press_key(&mut self, key: &str) -> Result<()> {
        self.hold_key(key, 0)
    }

    /// Same as [`press_key`](Self::press_key), but the key repeats before it is released.
    pub fn hold_key(&mut self, key: &str, repeats: usize) -> Result<()> {
        let text = if key == "Enter" { "\r" } else { "" };
        let presses = (0..=repeats).map(|count| ("keyDown", count > 0));
        for (kind, is_repeat) in presses.chain([("keyUp", false)]) {
            let event = json!({
                "type": kind, "key": key, "code": key, "text": text, "autoRepeat": is_repeat,
                "windowsVirtualKeyCode": match key { "Tab" => 9, "Enter" => 13, "Escape" => 27, _ => 0 },
            });
            self.call("Input.dispatchKeyEvent", event)?;
        }
        Ok(())
    }

    /// Types text into the field that has the focus.
    pub fn type_text(&mut self, text: &str) -> Result<()> {
        self.call("Input.insertText", json!({ "text": text }))?;
        Ok(())
    }

    /// Hides the scrollbars, from the next time that the page is drawn.
    pub fn hide_scrollbars(&mut self) -> Result<()> {
        self.call("Emulation.setScrollbarsHidden", json!({ "hidden": true }))?;
        Ok(())
    }

    /// Returns a screenshot of the window in WebP format.
    pub fn screenshot(&mut self) -> Result<Vec<u8>> {
        let format = json!({ "format": "webp", "quality": 90 });
        let screenshot = self.call("Page.captureScreenshot", format)?;
        let screenshot = screenshot["data"]
            .as_str()
            .context("the screenshot has data")?;
        Ok(BASE64_STANDARD.decode(screenshot)?)
    }

    /// Returns the errors in the browser's console since the last call.
    pub fn take_errors(&mut self) -> Vec<String> {
        while let Ok(message) = self.messages.try_recv() {
            self.record_error(&message);
        }
        std::mem::take(&mut self.errors)
    }

    fn call(&mut self, method: &str, parameters: Value) -> Result<Value> {
        self.last_command_id += 1;
        let id = self.last_command_id;
        let mut message = json!({ "id": id, "method": method, "params": parameters });
        if let Some(session) = &self.session {
            message["sessionId"] = Value::from(session.as_str());
        }
        self.commands.write_all(format!("{message}\0").as_bytes())?;
        self.commands.flush()?;
        loop {
            let answer = self.messages.recv_timeout(TIMEOUT);
            let mut answer =
                answer.with_context(|| format!("no response from Chromium to {method}"))?;
            if answer["id"] != id {
                self.record_error(&answer);
                continue;
            }
            if let Some(error) = answer.get("error") {
                bail!("{method}: {error}");
            }
            return Ok(answer["result"].take());
        }
    }

    fn record_error(&mut self, event: &Value) {
        let parameters = &event["params"];
        let details = match event["method"].as_str() {
            Some("Runtime.exceptionThrown") => &parameters["exceptionDetails"],
            Some("Log.entryAdded") if parameters["entry"]["level"] == "error" => {
                &parameters["entry"]
            }
            Some("Runtime.consoleAPICalled") if parameters["type"] == "error" => {
                &parameters["args"]
            }
            _ => return,
        };
        self.errors.push(details.to_string());
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        self.session = None;
        // `Browser.close` also ends the child processes of Chromium.
        let closed = self.call("Browser.close", json!({}));
        let has_exited = |child: &mut Child| matches!(child.try_wait(), Ok(Some(_)));
        if closed.is_err()
            || wait_uninterrupted(TIMEOUT / 6, || has_exited(&mut self.child).then_some(()))
                .is_none()
        {
            let _ = self.child.kill();
        }
        let _ = self.child.wait();
    }
}
