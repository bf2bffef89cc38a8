"""The processor time of calls, next to the least that plain Python needs, and next to another build."""

from components.call_cost import main

if __name__ == "__main__":
    main()
