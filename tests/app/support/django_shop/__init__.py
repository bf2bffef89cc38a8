"""An app of Django, which the tests copy into a new project as `shop`."""
