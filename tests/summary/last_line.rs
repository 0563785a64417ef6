//! Prints the last line of `cargo test`.

fn main() {
    // Tools that ask for the list of tests expect nothing but their names.
    if !std::env::args().any(|argument| argument == "--list") {
        println!("{}", summary::take_last_line());
    }
}
