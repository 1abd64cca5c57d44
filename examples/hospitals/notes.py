"""Generated notes of three hospitals, and the ward that each patient was sent to. Nobody in them
exists."""

import csv
import random
from pathlib import Path

HOSPITALS, NOTES = 3, 600
QUESTION = "Which ward?"
WARDS = {
    "palpitations": "heart ward",
    "eczema": "skin ward",
    "cataracts": "eye ward",
    "fractures": "bone ward",
    "asthma": "lung ward",
    "tinnitus": "ear ward",
    "heartburn": "stomach ward",
    "seizures": "brain ward",
    "insomnia": "sleep ward",
}
# Each hospital sees all complaints, and a third of them so many times less often than the others.
RARER = 8
WHO = ("Man", "Woman", "Patient", "Teacher", "Farmer", "Driver")
HOW = ("reports", "complains of", "comes with", "has", "was sent for")
MORE = ("No fever.", "Smokes.", "Slept badly.", "Lives alone.", "Is tired.", "")


def note(complaint: str, chance: random.Random) -> str:
    """What is written down when a patient arrives."""
    who, how, more = map(chance.choice, (WHO, HOW, MORE))
    return f"{who}, {chance.randint(18, 90)}, {how} {complaint}. {more}".strip()


def write_notes(place: Path, seed: int) -> set[str]:
    """Write a table for each hospital, with a column that says whose a note is; returns all."""
    written = set()
    for hospital in range(HOSPITALS):
        chance = random.Random(f"{seed} {hospital}")
        weights = [1 if n % HOSPITALS == hospital else RARER for n in range(len(WARDS))]
        with (place / f"notes{hospital}.csv").open("w", newline="", encoding="utf-8") as file:
            table = csv.writer(file)
            table.writerow(("patient", "system", "prompt", "completion"))
            for patient, complaint in enumerate(chance.choices([*WARDS], weights, k=NOTES)):
                written.add(text := note(complaint, chance))
                table.writerow((patient, QUESTION, text, f"The {WARDS[complaint]}"))
    return written


def new_notes(count: int, known: set[str]) -> dict[str, str]:
    """Notes that no hospital has, on each complaint in turn, with their wards."""
    chance, found = random.Random("new"), dict[str, str]()
    while len(found) < count:
        complaint = [*WARDS][len(found) % len(WARDS)]
        if (text := note(complaint, chance)) not in known:
            found[text] = WARDS[complaint]
    return found
