//! Shared code for the fuzz targets. A target fails if it panics, including on arithmetic overflow.

/// Writes the inputs that the fuzzer starts from into its directory, `FUZZ_CORPUS`. They come from
/// the product's own types and documents, so that they stay valid when those change.
pub fn start_from(inputs: impl IntoIterator<Item = impl AsRef<[u8]>>) {
    let Ok(directory) = std::env::var("FUZZ_CORPUS") else { return };
    for (number, input) in inputs.into_iter().enumerate() {
        std::fs::write(format!("{directory}/first-{number}"), input).expect("a writable directory");
    }
}
