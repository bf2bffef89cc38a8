"""The cluster and PostgreSQL as a ``StateStore``, and the record that ties an app to one of them."""
