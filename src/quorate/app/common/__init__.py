"""Small modules that several folders of the framework use. They know nothing of components."""
