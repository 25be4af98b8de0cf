"""The system that receives the events of an outbox, and the check of what it has stored."""


class Receiver:
    """Stores the events of each batch in order, and drops each ID that it has seen.

    Attributes:
        stored: The names of the stored events.
        repeats: The number of events that were dropped.
        rejections: The number of batches that were rejected for their token.
    """

    def __init__(self, is_fenced):
        self.is_fenced, self.stored = is_fenced, []
        self.repeats = self.rejections = 0
        self._ids, self._token = set(), 0

    def receive(self, batch, token):
        """Return whether the batch was accepted."""
        if self.is_fenced and token < self._token:
            self.rejections += 1
            return False
        self._token = token
        for id, name in batch:
            if self.is_new(id):
                self.stored.append(name)
            else:
                self.repeats += 1
        return True

    def is_new(self, id):
        is_new = id not in self._ids
        self._ids.add(id)
        return is_new


class DeliveryError(AssertionError):
    """The receiver's events are not those that the manual promises."""


def check_history(stored, history):
    """Check that the receiver has each event of a state once and in order. That state's outbox is empty."""
    if len(set(stored)) < len(stored):
        raise DeliveryError(f"stored twice: {sorted({name for name in stored if stored.count(name) > 1})}")
    if lost := sorted(set(history) - set(stored)):
        raise DeliveryError(f"lost: {lost}")
    wanted = set(history)
    if (received := [name for name in stored if name in wanted]) != history:
        raise DeliveryError(f"out of order: the state has {history}, and the receiver has {received}")


def check_eras(stored, eras):
    """Check that no event of a discarded state follows an event of a later one.

    Each restore or recovery begins an *era*, and ``eras`` has the events that each era's states may contain.
    """
    remaining = list(eras)
    for name in stored:
        while remaining and name not in remaining[0]:
            del remaining[0]
        if not remaining:
            raise DeliveryError(f"discarded: {name} follows an event of a state that lacks it")
