//! Long lists, of which a call reads only one page.

/// Selects up to `limit` items of a list: its first ones, or those that follow the position `after`.
#[derive(Clone, Debug)]
pub struct Page<P> {
    pub after: Option<P>,
    pub limit: usize,
}

/// A list whose items are put into words only when somebody asks for them. It must be in the order of its pages.
pub struct LazyList<T> {
    count: usize,
    item: Box<dyn Fn(usize) -> T + Send + Sync>,
}

impl<T> LazyList<T> {
    pub fn new<P: Send + Sync + 'static>(plain: Vec<P>, describe: impl Fn(&P) -> T + Send + Sync + 'static) -> Self {
        Self { count: plain.len(), item: Box::new(move |place| describe(&plain[place])) }
    }

    /// The items from the first one on that `is_ahead`. All later ones must be ahead too.
    pub fn from(&self, is_ahead: impl Fn(&T) -> bool) -> impl ExactSizeIterator<Item = T> {
        let (mut low, mut high) = (0, self.count);
        while low < high {
            let middle = low.midpoint(high);
            if is_ahead(&(self.item)(middle)) { high = middle } else { low = middle + 1 }
        }
        (low..self.count).map(&self.item)
    }
}

impl<T: Default> Default for LazyList<T> {
    fn default() -> Self {
        Self::new(Vec::<()>::new(), |()| T::default())
    }
}
