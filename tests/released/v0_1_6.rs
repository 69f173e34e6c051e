//! What version 0.1.6 has added: calls and variants.

use crate::*;

mod calls {
    use super::*;

    mod app {
        use super::*;

        fn on_stream(
            this: &App,
            workers: usize,
            handler: impl Fn(&mut Stream) -> io::Result<()> + Send + Sync + 'static,
        ) -> Result<(), RegisterError> {
            App::on_stream(this, workers, handler)
        }
    }
}

mod shapes {
    use super::*;

    fn lease_error() {
        let _ = LeaseError::Forked;
    }

    fn request_error() {
        let _ = RequestError::Inherited;
    }

    fn start_error() {
        let _ = StartError::Forked;
    }
}
