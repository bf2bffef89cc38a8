"""Where the rows of tasks are kept. ``interface.py`` says what each driver does, and one suite tests them all."""
